# A report at 06:30 Berlin time on weekdays. To run it now:
#
#   trellis create job report-now --from=cronjob/report
#   trellis logs job/report-now
apiVersion: batch/v1
kind: CronJob
metadata:
  name: report
spec:
  schedule: 30 6 * * mon-fri
  timeZone: Europe/Berlin
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: OnFailure
          containers:
            - name: report
              image: busybox
              imagePullPolicy: IfNotPresent
              command: [sh, -c, 'echo "report of $(date)"']
