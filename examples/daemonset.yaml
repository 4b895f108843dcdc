# One Pod on every node, also on nodes that join later. Each serves its node's name.
#
#   trellis rollout status daemonset/node-info
#   trellis get pods -l app=node-info -o wide
#   trellis rollout restart daemonset/node-info
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: node-info
spec:
  selector:
    matchLabels:
      app: node-info
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 50%
  template:
    metadata:
      labels:
        app: node-info
    spec:
      terminationGracePeriodSeconds: 1
      tolerations:
        - key: node-role.kubernetes.io/control-plane
          operator: Exists
          effect: NoSchedule
      containers:
        - name: server
          image: busybox:1.37
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -c
            - |
              mkdir -p /tmp/www
              echo "$NODE" > /tmp/www/index.html
              exec httpd -f -p 8080 -h /tmp/www
          env:
            - name: NODE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          readinessProbe:
            httpGet:
              port: 8080
