# Adapter: converts the application's output to the format that others expect.
# Here it republishes nginx's status page as Prometheus metrics on port 9113.
#
#   trellis apply -f examples/adapter.yaml
#   trellis exec adapter -c exporter -- wget -qO- http://127.0.0.1:9113/metrics
apiVersion: v1
kind: ConfigMap
metadata:
  name: adapter
data:
  status.conf: |
    server {
      listen 127.0.0.1:8080;
      location = /status {
        stub_status;
      }
    }
  exporter.sh: |
    trap 'exit 0' TERM
    httpd -p 9113 -h /www
    while true; do
      if wget -qO /www/status http://127.0.0.1:8080/status; then
        awk 'NR == 1 { print "nginx_connections_active", $3 }
             NR == 3 { print "nginx_http_requests_total", $3 }' /www/status > /www/metrics.new
        mv /www/metrics.new /www/metrics
      fi
      sleep 1
    done
---
apiVersion: v1
kind: Pod
metadata:
  name: adapter
spec:
  containers:
    - name: nginx
      image: nginx
      imagePullPolicy: IfNotPresent
      volumeMounts:
        - name: config
          mountPath: /etc/nginx/conf.d/status.conf
          subPath: status.conf
    - name: exporter
      image: busybox
      imagePullPolicy: IfNotPresent
      command: [sh, /config/exporter.sh]
      ports:
        - name: metrics
          containerPort: 9113
      readinessProbe:
        httpGet:
          path: /metrics
          port: metrics
        periodSeconds: 2
      volumeMounts:
        - name: config
          mountPath: /config
        - name: www
          mountPath: /www
  volumes:
    - name: config
      configMap:
        name: adapter
    - name: www
      emptyDir: {}
