# Three members of etcd, on three nodes.
apiVersion: v1
kind: Service
metadata: {name: chaos-etcd}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: chaos-etcd}
  ports: [{name: client, port: 2379}, {name: peer, port: 2380}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: chaos-etcd}
spec:
  serviceName: chaos-etcd
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: chaos-etcd}}
  template:
    metadata: {labels: {app: chaos-etcd}}
    spec:
      terminationGracePeriodSeconds: 2
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: chaos-etcd}}}
      containers:
      - name: etcd
        image: quay.io/coreos/etcd:v3.4.23
        imagePullPolicy: IfNotPresent
        env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        command:
        - etcd
        - --name=$(POD)
        - --data-dir=/data/etcd
        - --listen-client-urls=http://0.0.0.0:2379
        - --listen-peer-urls=http://0.0.0.0:2380
        - --advertise-client-urls=http://$(POD).chaos-etcd:2379
        - --initial-advertise-peer-urls=http://$(POD).chaos-etcd:2380
        - "--initial-cluster=chaos-etcd-0=http://chaos-etcd-0.chaos-etcd:2380,\
          chaos-etcd-1=http://chaos-etcd-1.chaos-etcd:2380,\
          chaos-etcd-2=http://chaos-etcd-2.chaos-etcd:2380"
        - --heartbeat-interval=200
        - --election-timeout=1500
        - --pre-vote
        readinessProbe: {httpGet: {path: /health, port: 2379}, periodSeconds: 1, timeoutSeconds: 3}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
