apiVersion: v1
kind: ConfigMap
metadata: {name: payments, namespace: shop}
data:
  main.py: |
    from library import redis, serve

    serve({"POST /charge": lambda key: redis(f"SADD charged {key}")})
---
apiVersion: v1
kind: Service
metadata: {name: payments, namespace: shop}
spec:
  selector: {app: payments}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: payments, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: payments}}
  strategy: {rollingUpdate: {maxSurge: 2, maxUnavailable: 0}}
  template:
    metadata: {labels: {app: payments}}
    spec:
      terminationGracePeriodSeconds: 15
      containers:
      - name: payments
        image: python:3.11-slim
        imagePullPolicy: IfNotPresent
        resources: {requests: {cpu: 100m}}
        command: [python3, /app/main.py]
        env:
        - {name: WEAKNESS, value: none}
        - {name: DATABASE, value: db}
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 3, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /healthz, port: 8080}, initialDelaySeconds: 10, timeoutSeconds: 5}
        lifecycle: {preStop: {sleep: {seconds: 2}}} # until every node has removed the Pod from the Service
        volumeMounts: [{name: app, mountPath: /app}]
      volumes:
      - name: app
        projected: {sources: [{configMap: {name: library}}, {configMap: {name: payments}}]}
