apiVersion: v1
kind: ConfigMap
metadata: {name: orders, namespace: shop}
data:
  main.py: |
    from library import call, redis, serve

    def place(key):
        call("POST", "/charge", key)
        return redis(f"SADD placed {key}")

    serve({"GET /count": lambda key: redis("SCARD placed"), "POST /place": place})
---
apiVersion: v1
kind: Service
metadata: {name: orders, namespace: shop}
spec:
  selector: {app: orders}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: orders, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: orders}}
  strategy: {rollingUpdate: {maxSurge: 2, maxUnavailable: 0}}
  template:
    metadata: {labels: {app: orders}}
    spec:
      terminationGracePeriodSeconds: 15
      containers:
      - name: orders
        image: python:3.11-slim
        imagePullPolicy: IfNotPresent
        resources: {requests: {cpu: 100m}}
        command: [python3, /app/main.py]
        env:
        - {name: WEAKNESS, value: none}
        - {name: DATABASE, value: db}
        - {name: UPSTREAM, value: payments}
        - {name: TIMEOUT, value: "3"}
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 3, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /healthz, port: 8080}, initialDelaySeconds: 10, timeoutSeconds: 5}
        lifecycle: {preStop: {sleep: {seconds: 2}}} # until every node has removed the Pod from the Service
        volumeMounts: [{name: app, mountPath: /app}]
      volumes:
      - name: app
        projected: {sources: [{configMap: {name: library}}, {configMap: {name: orders}}]}
