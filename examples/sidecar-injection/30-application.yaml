# A server and a client that know nothing of the mesh.
apiVersion: v1
kind: Pod
metadata:
  name: web
  namespace: mesh
  labels: {app: web}
spec:
  containers:
  - name: web
    image: nginx:1.27
    imagePullPolicy: IfNotPresent
    readinessProbe:
      httpGet: {path: /, port: 80}
      periodSeconds: 1
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: mesh}
spec:
  selector: {app: web}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Pod
metadata:
  name: client
  namespace: mesh
  labels: {app: client}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: client
    image: busybox:1.37
    imagePullPolicy: IfNotPresent
    command: [sleep, "86400"]
