# Startup, readiness and liveness probes.
#
#   trellis apply -f examples/probes.yaml
#   trellis exec probes -- rm /www/ready      # the Pod becomes not Ready
#   trellis exec probes -- rm /www/healthy    # the container is restarted
#   trellis get pod probes -w
apiVersion: v1
kind: Pod
metadata:
  name: probes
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
          sleep 2   # a slow start
          mkdir -p /www && touch /www/ready /www/healthy
          httpd -f -p 8080 -h /www &
          wait
      ports:
        - name: http
          containerPort: 8080
      # The other probes begin after this one succeeds. It allows 30 s.
      startupProbe:
        tcpSocket:
          port: http
        periodSeconds: 1
        failureThreshold: 30
      # While this fails, Services send the Pod no traffic.
      readinessProbe:
        httpGet:
          path: /ready
          port: http
        periodSeconds: 2
      # Three failures in a row restart the container.
      livenessProbe:
        exec:
          command: [test, -f, /www/healthy]
        periodSeconds: 2
        failureThreshold: 3
