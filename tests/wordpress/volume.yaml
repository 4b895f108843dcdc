# One MariaDB server on a volume. The blog is down for as long as that node is.
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  selector: {app: db}
  ports: [{port: 3306}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: db-data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: db}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 2
      securityContext: {runAsUser: 999, runAsGroup: 999}
      containers:
      - name: mariadb
        image: mariadb:10.11
        imagePullPolicy: IfNotPresent
        command:
        - sh
        - -ec
        - |
          options="--no-defaults --datadir=/data/db --socket=/tmp/socket --skip-name-resolve --innodb-log-file-size=16M --innodb-use-native-aio=0"
          if [ ! -d /data/db ]; then
            mariadb-install-db $options --skip-test-db --force
            printf '%s\n' "FLUSH PRIVILEGES;" "CREATE DATABASE wordpress;" \
              "GRANT ALL ON *.* TO root@'%' IDENTIFIED BY '$MARIADB_ROOT_PASSWORD';" | mariadbd $options --bootstrap
            sync -f /data
          fi
          exec mariadbd $options
        env: [{name: MARIADB_ROOT_PASSWORD, value: only-for-this-test}]
        resources: {requests: {cpu: 100m}}
        readinessProbe: {tcpSocket: {port: 3306}, periodSeconds: 1}
        volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: db-data}}]
