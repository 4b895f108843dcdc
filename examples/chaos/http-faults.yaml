# A front end that calls chaos-web for each request. It makes up to six attempts, without a backoff.
apiVersion: v1
kind: Service
metadata: {name: chaos-front}
spec:
  selector: {app: chaos-front}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: chaos-front}
spec:
  selector:
    matchLabels: {app: chaos-front}
  template:
    metadata:
      labels: {app: chaos-front}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: front
        image: trellis.local/demo/web:1
        command: [sh, -c]
        args:
        - |
          mkdir -p /www/cgi-bin
          echo ready >/www/index.html
          cat >/www/cgi-bin/page <<'END'
          #!/bin/sh
          for attempt in 1 2 3 4 5 6; do
            page=$(wget -qO- http://chaos-web/index.html) && exec echo -e "HTTP/1.0 200 OK\r\n\r\n$page"
          done
          echo -e 'HTTP/1.0 502 Bad Gateway\r\n\r'
          END
          busybox chmod +x /www/cgi-bin/page
          exec httpd -f -p 8080 -h /www
        readinessProbe:
          httpGet: {path: /, port: 8080}
          periodSeconds: 1
