# The page of ../counter, with a second replica.
apiVersion: v1
kind: ConfigMap
metadata: {name: web, namespace: counter-replicated}
data:
  counter.py: |
    import base64, json
    from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
    from urllib.request import urlopen

    def count_visit():
        """etcd counts the writes of a key as its version."""
        put = {"key": base64.b64encode(b"visits").decode(), "prev_kv": True}
        with urlopen("http://db:2379/v3/kv/put", json.dumps(put).encode(), timeout=2) as reply:
            previous = json.load(reply).get("prev_kv", {})
        return int(previous.get("version", 0)) + 1

    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            if self.path != "/":
                return self.send_error(404)
            try:
                visit = count_visit()
            except OSError:
                return self.send_error(503, "The database does not answer")
            self.send_response(200)
            self.end_headers()
            self.wfile.write(f"Visit number {visit}\n".encode())

    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("", 8080), Page).serve_forever()
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: counter-replicated}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: counter-replicated}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: python:3.11-slim
        imagePullPolicy: IfNotPresent
        command: [python3, /app/counter.py]
        resources: {requests: {cpu: 100m}}
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
        volumeMounts: [{name: app, mountPath: /app}]
      volumes: [{name: app, configMap: {name: web}}]
