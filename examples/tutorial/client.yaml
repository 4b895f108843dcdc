# A Pod to send requests from. It is pinned to n1, so it survives the loss of n5.
apiVersion: v1
kind: Pod
metadata:
  name: client
spec:
  nodeSelector:
    kubernetes.io/hostname: n1
  containers:
    - name: shell
      image: busybox
      imagePullPolicy: IfNotPresent
      command: [sh, -c, "trap 'exit 0' TERM; while true; do sleep 1; done"]
