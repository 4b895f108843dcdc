# Ambassador: a local proxy for the application's outgoing connections.
# The application only knows 127.0.0.1:8000; nginx forwards to a Service.
#
#   trellis apply -f examples/ambassador.yaml
#   trellis logs ambassador -c app
apiVersion: v1
kind: Service
metadata:
  name: ambassador-backend
spec:
  selector:
    app: ambassador-backend
  ports:
    - port: 80
---
apiVersion: v1
kind: Pod
metadata:
  name: ambassador-backend
  labels:
    app: ambassador-backend
spec:
  containers:
    - name: nginx
      image: nginx
      imagePullPolicy: IfNotPresent
      readinessProbe:
        httpGet:
          path: /
          port: 80
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: ambassador
data:
  proxy.conf: |
    server {
      listen 127.0.0.1:8000;
      location / {
        proxy_pass http://ambassador-backend;
        proxy_connect_timeout 1s;
      }
    }
---
apiVersion: v1
kind: Pod
metadata:
  name: ambassador
spec:
  containers:
    - name: app
      image: busybox
      imagePullPolicy: IfNotPresent
      command:
        - sh
        - -c
        - |
          trap 'exit 0' TERM
          while true; do
            wget -qO /dev/null http://127.0.0.1:8000 && echo "the backend answered"
            sleep 2
          done
      readinessProbe:
        exec:
          command: [wget, -qO, /dev/null, "http://127.0.0.1:8000"]
        periodSeconds: 2
        timeoutSeconds: 2
    - name: proxy
      image: nginx
      imagePullPolicy: IfNotPresent
      volumeMounts:
        - name: config
          mountPath: /etc/nginx/conf.d
  volumes:
    - name: config
      configMap:
        name: ambassador
