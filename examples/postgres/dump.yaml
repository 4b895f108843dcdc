# Dumps the database through its Service every night, into a volume with one file per weekday.
#
#   trellis create job dump-now --from=cronjob/postgres-dump
#   trellis wait --for=condition=Complete job/dump-now --timeout=120s
#   trellis logs job/dump-now
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: postgres-dumps
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: postgres-dump
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels:
            app: postgres-dump
        spec:
          restartPolicy: OnFailure
          containers:
            - name: dump
              image: postgres:17
              imagePullPolicy: IfNotPresent
              command:
                - sh
                - -ec
                - |
                  file=/dumps/$(date +%a).sql
                  pg_dump -h postgres -U postgres -f "$file.new"
                  mv "$file.new" "$file"
                  head -n 100 "$file"
              env:
                - name: PGPASSWORD
                  valueFrom:
                    secretKeyRef:
                      name: postgres
                      key: password
              volumeMounts:
                - name: dumps
                  mountPath: /dumps
          volumes:
            - name: dumps
              persistentVolumeClaim:
                claimName: postgres-dumps
