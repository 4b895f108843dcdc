# Three etcd servers on three nodes, each with its own volume. A write is acknowledged once two have it on disk.
apiVersion: v1
kind: Service
metadata: {name: db, namespace: counter-replicated}
spec:
  selector: {app: db}
  ports: [{name: client, port: 2379}]
---
# The servers find each other by these names before they are Ready.
apiVersion: v1
kind: Service
metadata: {name: db-peers, namespace: counter-replicated}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: db}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: counter-replicated}
spec:
  serviceName: db-peers
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 2
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}
      containers:
      - name: etcd
        image: quay.io/coreos/etcd:v3.5.21
        imagePullPolicy: IfNotPresent
        env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        command:
        - etcd
        - --name=$(POD)
        - --data-dir=/data/etcd
        - --listen-client-urls=http://0.0.0.0:2379
        - --advertise-client-urls=http://$(POD).db-peers:2379
        - --listen-peer-urls=http://0.0.0.0:2380
        - --initial-advertise-peer-urls=http://$(POD).db-peers:2380
        - --initial-cluster=db-0=http://db-0.db-peers:2380,db-1=http://db-1.db-peers:2380,db-2=http://db-2.db-peers:2380
        - --pre-vote
        resources: {requests: {cpu: 100m}}
        readinessProbe: {httpGet: {path: /health, port: 2379}, periodSeconds: 1, timeoutSeconds: 3}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
