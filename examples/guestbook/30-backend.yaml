# A CGI script behind busybox httpd. GET lists the entries and POST adds one.
apiVersion: v1
kind: ConfigMap
metadata:
  name: backend
  namespace: guestbook
data:
  entries: |
    #!/bin/sh
    commands() {
      if [ "$REQUEST_METHOD" = POST ]; then
        length=$((${CONTENT_LENGTH:-0} < 200 ? ${CONTENT_LENGTH:-0} : 200))
        entry="$(date -u +%FT%TZ) $(head -c "$length" | tr -d '\000-\037')"
        printf '*3\r\n$5\r\nLPUSH\r\n$7\r\nentries\r\n$%d\r\n%s\r\n' "$(printf %s "$entry" | wc -c)" "$entry"
        printf 'LTRIM entries 0 99\r\n'
      fi
      printf 'LRANGE entries 0 -1\r\nQUIT\r\n'
    }
    reply=$(commands | timeout 3 nc redis 6379 | tr -d '\r')
    case $reply in
    *+OK)
      printf 'Content-Type: text/plain; charset=utf-8\r\n\r\nServed by %s\n' "$(hostname)"
      printf '%s\n' "$reply" | grep '^[0-9]'
      ;;
    *) printf 'Status: 503 Service Unavailable\r\nContent-Type: text/plain\r\n\r\nredis does not answer\n' ;;
    esac
---
apiVersion: v1
kind: Service
metadata:
  name: backend
  namespace: guestbook
spec:
  selector: {app: backend}
  ports:
  - port: 80
    targetPort: http
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: backend
  namespace: guestbook
spec:
  replicas: 2
  selector:
    matchLabels: {app: backend}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels: {app: backend}
    spec:
      containers:
      - name: backend
        image: busybox:1.37
        imagePullPolicy: IfNotPresent
        # httpd has no handler for SIGTERM, so as process 1 it would ignore it.
        command: [sh, -c, "trap 'exit 0' TERM; httpd -f -p 8080 -h /www & wait"]
        ports:
        - name: http
          containerPort: 8080
        readinessProbe:
          tcpSocket: {port: http}
          periodSeconds: 1
        lifecycle:
          # Keep serving until every node has removed this Pod from the Service.
          preStop:
            sleep: {seconds: 3}
        resources:
          requests: {cpu: 100m, memory: 32Mi}
        volumeMounts:
        - name: script
          mountPath: /www/cgi-bin
      volumes:
      - name: script
        configMap:
          name: backend
          defaultMode: 0755
