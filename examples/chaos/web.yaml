# The application of these scenarios: three replicas on different nodes. trellis-lab builds and imports the image.
apiVersion: v1
kind: Service
metadata: {name: chaos-web}
spec:
  selector: {app: chaos-web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: chaos-web}
spec:
  replicas: 3
  selector:
    matchLabels: {app: chaos-web}
  template:
    metadata:
      labels: {app: chaos-web}
    spec:
      terminationGracePeriodSeconds: 5
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels: {app: chaos-web}
      containers:
      - name: web
        image: trellis.local/demo/web:1
        ports: [{name: http, containerPort: 8080}]
        env:
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        readinessProbe:
          httpGet: {path: /, port: http}
          periodSeconds: 1
        # Keeps serving until every node has removed the endpoint.
        lifecycle:
          preStop: {exec: {command: [sleep, "1"]}}
