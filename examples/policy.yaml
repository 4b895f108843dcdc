# NetworkPolicy: only Pods labelled role=frontend may connect to the server.
#
#   trellis apply -f examples/policy.yaml
#   trellis exec policy-allowed -- wget -qO- http://policy-server              # answers
#   trellis exec policy-denied -- timeout 2 wget -qO- http://policy-server     # fails
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: policy-server
spec:
  podSelector:
    matchLabels:
      app: policy-server
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              role: frontend
      ports:
        - port: 80
---
apiVersion: v1
kind: Service
metadata:
  name: policy-server
spec:
  selector:
    app: policy-server
  ports:
    - port: 80
---
apiVersion: v1
kind: Pod
metadata:
  name: policy-server
  labels:
    app: policy-server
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
kind: Pod
metadata:
  name: policy-allowed
  labels:
    role: frontend
spec:
  containers:
    - name: shell
      image: busybox
      imagePullPolicy: IfNotPresent
      command: [sh, -c, "trap 'exit 0' TERM; while true; do sleep 1; done"]
---
apiVersion: v1
kind: Pod
metadata:
  name: policy-denied
spec:
  containers:
    - name: shell
      image: busybox
      imagePullPolicy: IfNotPresent
      command: [sh, -c, "trap 'exit 0' TERM; while true; do sleep 1; done"]
