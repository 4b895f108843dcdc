apiVersion: v1
kind: ConfigMap
metadata: {name: web, namespace: shop}
data:
  main.py: |
    from library import call, serve

    PAGE = """<!doctype html><h1>Trellis kits</h1><p>{} sold</p>
    <form method="post" action="/checkout"><button>Buy one</button></form>"""

    def checkout(key):
        call("POST", "/place", key)
        return "Thank you"

    serve({"GET /": lambda key: PAGE.format(call("GET", "/count")), "POST /checkout": checkout})
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  strategy: {rollingUpdate: {maxSurge: 2, maxUnavailable: 0}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 15
      containers:
      - name: web
        image: python:3.11-slim
        imagePullPolicy: IfNotPresent
        resources: {requests: {cpu: 100m}}
        command: [python3, /app/main.py]
        env:
        - {name: WEAKNESS, value: none}
        - {name: UPSTREAM, value: orders}
        - {name: TIMEOUT, value: "4"}
        readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 3, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /healthz, port: 8080}, initialDelaySeconds: 10, timeoutSeconds: 5}
        lifecycle: {preStop: {sleep: {seconds: 2}}} # until every node has removed the Pod from the Service
        volumeMounts: [{name: app, mountPath: /app}]
      volumes:
      - name: app
        projected: {sources: [{configMap: {name: library}}, {configMap: {name: web}}]}
