# Three MariaDB servers with Galera, as in examples/chaos/galera.yaml. The blog survives the loss of any one.
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  selector: {app: db}
  ports: [{port: 3306}]
---
apiVersion: v1
kind: Service
metadata: {name: db-peers}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: db}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db-peers
  replicas: 3
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 999, runAsGroup: 999}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}
      containers:
      - name: mariadb
        image: mariadb:10.11
        imagePullPolicy: IfNotPresent
        command:
        - sh
        - -ec
        - |
          options="--no-defaults --datadir=/data/db --socket=/tmp/socket --skip-name-resolve --innodb-log-file-size=16M --innodb-use-native-aio=0"
          if [ ! -d /data/db ] && [ "$(hostname)" = db-0 ]; then
            printf '%s\n' "FLUSH PRIVILEGES;" "CREATE DATABASE wordpress;" \
              "GRANT ALL ON *.* TO root@'%' IDENTIFIED BY '$MARIADB_ROOT_PASSWORD';" >/tmp/user.sql
            mariadb-install-db $options --skip-test-db --force
            mariadbd $options --bootstrap </tmp/user.sql
            sync -f /data
            options="$options --wsrep-new-cluster"
          fi
          mkdir -p /data/db
          exec mariadbd $options --binlog-format=ROW --innodb-autoinc-lock-mode=2 --wsrep-on=ON --wsrep-node-address="$POD_IP" \
            --wsrep-provider=/usr/lib/galera/libgalera_smm.so --wsrep-provider-options=gcache.size=16M \
            --wsrep-cluster-address=gcomm://db-0.db-peers,db-1.db-peers,db-2.db-peers
        env:
        - {name: MARIADB_ROOT_PASSWORD, value: only-for-this-test}
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        resources: {requests: {cpu: 100m}}
        readinessProbe: {tcpSocket: {port: 3306}, periodSeconds: 2}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
