# A single Pod that runs a web server.
#
#   trellis apply -f examples/pod.yaml
#   trellis port-forward pod/nginx 8080:80
apiVersion: v1
kind: Pod
metadata:
  name: nginx
  labels:
    app: nginx
spec:
  containers:
    - name: nginx
      image: nginx
      imagePullPolicy: IfNotPresent
      ports:
        - name: http
          containerPort: 80
      readinessProbe:
        httpGet:
          path: /
          port: http
      resources:
        requests:
          cpu: 10m
          memory: 16Mi
        limits:
          memory: 256Mi
