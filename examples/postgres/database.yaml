# PostgreSQL as a StatefulSet. Its rows survive Pod deletion, updates and a node reboot.
#
#   trellis apply -f examples/postgres
#   trellis rollout status statefulset/postgres
#   trellis exec postgres-0 -- psql -U postgres -c "create table notes as select 'hello' as text"
#   trellis delete pod postgres-0
#   trellis rollout status statefulset/postgres
#   trellis exec postgres-0 -- psql -U postgres -c "select * from notes"
#
# Deleting the StatefulSet keeps the data. To remove it: trellis delete pvc data-postgres-0
apiVersion: v1
kind: Secret
metadata:
  name: postgres
stringData:
  password: change-me
---
# Headless: the name `postgres` resolves to the Pod, and so does `postgres-0.postgres`.
apiVersion: v1
kind: Service
metadata:
  name: postgres
spec:
  clusterIP: None
  selector:
    app: postgres
  ports:
    - name: postgres
      port: 5432
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: postgres
spec:
  serviceName: postgres
  replicas: 1
  selector:
    matchLabels:
      app: postgres
  template:
    metadata:
      labels:
        app: postgres
    spec:
      containers:
        - name: postgres
          image: postgres:17
          imagePullPolicy: IfNotPresent
          env:
            - name: PGDATA
              value: /var/lib/postgresql/data/pgdata
            - name: POSTGRES_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: postgres
                  key: password
          ports:
            - name: postgres
              containerPort: 5432
          readinessProbe:
            exec:
              command: [pg_isready, -h, 127.0.0.1, -U, postgres]
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts:
            - name: data
              mountPath: /var/lib/postgresql/data
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
