# One MariaDB server without a volume. Its replacement is empty, so WordPress redirects to its installer.
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  selector: {app: db}
  ports: [{port: 3306}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: db}
spec:
  replicas: 1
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
