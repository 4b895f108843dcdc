# Sidecar: extends the application without changing it.
# Here it refreshes the page that nginx serves, through a shared volume.
#
#   trellis apply -f examples/sidecar.yaml
#   trellis exec sidecar -c refresh -- wget -qO- http://127.0.0.1
apiVersion: v1
kind: Pod
metadata:
  name: sidecar
spec:
  initContainers:
    # restartPolicy: Always makes an init container a sidecar. It starts before
    # the application, keeps running, and is stopped after the application.
    - name: refresh
      image: busybox
      imagePullPolicy: IfNotPresent
      restartPolicy: Always
      command:
        - sh
        - -c
        - |
          trap 'exit 0' TERM
          while true; do
            date > /site/index.new && mv /site/index.new /site/index.html
            sleep 1
          done
      # nginx starts once this probe succeeds.
      startupProbe:
        exec:
          command: [test, -f, /site/index.html]
        periodSeconds: 1
        failureThreshold: 30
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
