# The entries are in memory only and are lost with this Pod.
apiVersion: v1
kind: Service
metadata:
  name: redis
  namespace: guestbook
spec:
  selector: {app: redis}
  ports:
  - port: 6379
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: redis
  namespace: guestbook
spec:
  replicas: 1
  selector:
    matchLabels: {app: redis}
  template:
    metadata:
      labels: {app: redis}
    spec:
      containers:
      - name: redis
        image: redis:7
        imagePullPolicy: IfNotPresent
        args: [--save, ""]
        ports:
        - containerPort: 6379
        readinessProbe:
          tcpSocket: {port: 6379}
          periodSeconds: 1
        resources:
          requests: {cpu: 100m, memory: 32Mi}
