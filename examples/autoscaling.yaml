# A worker that is busy while the file /tmp/load exists, and an autoscaler that follows its CPU usage.
#
#   trellis exec deploy/worker -- touch /tmp/load     # scales up to 3
#   trellis top pods -l app=worker
#   trellis get hpa worker --watch
#   trellis rollout restart deploy/worker             # the load ends, and it scales down to 1
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  selector:
    matchLabels: {app: worker}
  template:
    metadata:
      labels: {app: worker}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: worker
          image: busybox
          imagePullPolicy: IfNotPresent
          command: [sh, -c, 'while true; do [ -e /tmp/load ] || sleep 1; done']
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
          resources:
            requests: {cpu: 40m}
            limits: {cpu: 100m}
      volumes:
        - {name: tmp, emptyDir: {}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: worker
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: worker}
  minReplicas: 1
  maxReplicas: 3
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 40}
  behavior:
    scaleDown:
      # The default is five minutes.
      stabilizationWindowSeconds: 5
