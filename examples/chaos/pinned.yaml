# One replica that can run only on n3.
apiVersion: v1
kind: Service
metadata: {name: chaos-pinned}
spec:
  selector: {app: chaos-pinned}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: chaos-pinned}
spec:
  replicas: 1
  selector:
    matchLabels: {app: chaos-pinned}
  template:
    metadata:
      labels: {app: chaos-pinned}
    spec:
      nodeSelector: {kubernetes.io/hostname: n3}
      containers:
      - name: web
        image: trellis.local/demo/web:1
        readinessProbe:
          httpGet: {path: /, port: 8080}
          periodSeconds: 1
