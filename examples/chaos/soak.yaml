# web.yaml with a second server, which keeps connections alive. The image's httpd closes each after one response.
apiVersion: v1
kind: Service
metadata: {name: chaos-web}
spec:
  selector: {app: chaos-web}
  ports: [{name: http, port: 80, targetPort: http}, {name: keep-alive, port: 8081}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: chaos-web}
spec:
  replicas: 3
  selector:
    matchLabels: {app: chaos-web}
  template:
    metadata:
      labels: {app: chaos-web}
    spec:
      terminationGracePeriodSeconds: 5
      # Kills follow these Pods, and one of the pinned Pod's node would count as a slow replacement.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [n5]}]}]
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels: {app: chaos-web}
      containers:
      - name: web
        image: trellis.local/demo/web:1
        command: [sh, -c, 'nc -ll -p 8081 -e sh -c "$SERVE" & exec /app/start']
        ports: [{name: http, containerPort: 8080}, {name: keep-alive, containerPort: 8081}]
        env:
        - name: SERVE
          value: |
            # A line with only a carriage return ends a request.
            while read -r line; do
              test ${#line} -gt 1 || echo -ne 'HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n'
            done
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        readinessProbe:
          httpGet: {path: /, port: http}
          periodSeconds: 1
        # Keeps serving until every node has removed the endpoint.
        lifecycle:
          preStop: {exec: {command: [sleep, "1"]}}
---
# One replica that can run only on n5.
apiVersion: v1
kind: Service
metadata: {name: chaos-pinned}
spec:
  selector: {app: chaos-pinned}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: chaos-pinned}
spec:
  replicas: 1
  selector:
    matchLabels: {app: chaos-pinned}
  template:
    metadata:
      labels: {app: chaos-pinned}
    spec:
      nodeSelector: {kubernetes.io/hostname: n5}
      containers:
      - name: web
        image: trellis.local/demo/web:1
        readinessProbe:
          httpGet: {path: /, port: 8080}
          periodSeconds: 1
