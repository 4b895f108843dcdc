# Init container: runs to completion before the application starts.
# Here it writes the page that nginx serves.
#
#   trellis apply -f examples/init.yaml
#   trellis logs init -c render
apiVersion: v1
kind: Pod
metadata:
  name: init
spec:
  initContainers:
    - name: render
      image: busybox
      imagePullPolicy: IfNotPresent
      command:
        - sh
        - -c
        - echo "rendered before nginx started" | tee /site/index.html
      volumeMounts:
        - name: site
          mountPath: /site
  containers:
    - name: nginx
      image: nginx
      imagePullPolicy: IfNotPresent
      readinessProbe:
        httpGet:
          path: /
          port: 80
      volumeMounts:
        - name: site
          mountPath: /usr/share/nginx/html
          readOnly: true
  volumes:
    - name: site
      emptyDir: {}
