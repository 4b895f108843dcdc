# One etcd server. Its volume is on one node's disk, so no other node can run it.
apiVersion: v1
kind: Service
metadata: {name: db, namespace: counter}
spec:
  selector: {app: db}
  ports: [{name: client, port: 2379}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: db-data, namespace: counter}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: db, namespace: counter}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
      - name: etcd
        image: quay.io/coreos/etcd:v3.5.21
        imagePullPolicy: IfNotPresent
        command:
        - etcd
        - --data-dir=/data/etcd
        - --listen-client-urls=http://0.0.0.0:2379
        - --advertise-client-urls=http://db:2379
        resources: {requests: {cpu: 100m}}
        readinessProbe: {httpGet: {path: /health, port: 2379}, periodSeconds: 1, timeoutSeconds: 3}
        volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: db-data}}]
