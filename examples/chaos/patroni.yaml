# PostgreSQL under Patroni in synchronous mode: a commit waits for a standby, and only that standby may be promoted.
# The leader lock is in the cluster of etcd.yaml.
apiVersion: v1
kind: Secret
metadata: {name: chaos-postgres}
stringData: {password: only-for-this-example}
---
apiVersion: v1
kind: Service
metadata: {name: chaos-postgres}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: chaos-postgres}
  ports: [{name: postgres, port: 5432}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: chaos-postgres}
data:
  patroni.yaml: |
    scope: chaos-postgres
    etcd3:
      hosts: [chaos-etcd-0.chaos-etcd:2379, chaos-etcd-1.chaos-etcd:2379, chaos-etcd-2.chaos-etcd:2379]
    restapi:
      listen: 0.0.0.0:8008
    bootstrap:
      dcs:
        synchronous_mode: true
        # Without this, a primary that has lost its standbys commits alone.
        synchronous_mode_strict: true
        ttl: 20
        loop_wait: 2
        retry_timeout: 6
        postgresql:
          use_pg_rewind: true
          parameters: {shared_buffers: 16MB, wal_keep_size: 64MB}
      initdb: [data-checksums, no-locale, {encoding: UTF8}, {wal-segsize: "1"}]
    postgresql:
      listen: 0.0.0.0:5432
      data_dir: /data/postgres
      bin_dir: /usr/lib/postgresql/15/bin
      pgpass: /tmp/pgpass
      parameters: {unix_socket_directories: /tmp}
      basebackup: {checkpoint: fast}
      pg_hba:
      - local all all trust
      - host all all all scram-sha-256
      - host replication replicator all scram-sha-256
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: chaos-postgres}
spec:
  serviceName: chaos-postgres
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: chaos-postgres}}
  template:
    metadata: {labels: {app: chaos-postgres}}
    spec:
      terminationGracePeriodSeconds: 2
      # The image's user postgres. An fsGroup would open up the data directory, which PostgreSQL refuses.
      securityContext: {runAsUser: 101, runAsGroup: 103}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: chaos-postgres}}}
      containers:
      - name: postgres
        image: ghcr.io/zalando/spilo-15:3.0-p1
        imagePullPolicy: IfNotPresent
        command: [patroni, /etc/patroni/patroni.yaml]
        env:
        - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(POD_IP):8008"}
        - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(POD_IP):5432"}
        - {name: PATRONI_SUPERUSER_USERNAME, value: postgres}
        - {name: PATRONI_SUPERUSER_PASSWORD, valueFrom: {secretKeyRef: {name: chaos-postgres, key: password}}}
        - {name: PATRONI_REPLICATION_USERNAME, value: replicator}
        - {name: PATRONI_REPLICATION_PASSWORD, valueFrom: {secretKeyRef: {name: chaos-postgres, key: password}}}
        readinessProbe: {httpGet: {path: /readiness, port: 8008}, periodSeconds: 2, timeoutSeconds: 3}
        volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /etc/patroni}]
      volumes: [{name: config, configMap: {name: chaos-postgres}}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
