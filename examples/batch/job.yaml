# An Indexed Job: four Pods, two at a time, each with its own part of the work. The sidecar does not hold up completion.
#
#   trellis wait --for=condition=complete job/squares
#   trellis logs -l job-name=squares -c main
apiVersion: batch/v1
kind: Job
metadata:
  name: squares
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 2
  backoffLimitPerIndex: 2
  ttlSecondsAfterFinished: 3600
  template:
    spec:
      restartPolicy: Never
      initContainers:
        - name: helper
          image: busybox
          imagePullPolicy: IfNotPresent
          restartPolicy: Always
          command: [sh, -c, 'trap exit TERM; sleep 3600 & wait']
      containers:
        - name: main
          image: busybox
          imagePullPolicy: IfNotPresent
          command: [sh, -c, 'echo "$HOSTNAME: $(expr $JOB_COMPLETION_INDEX \* $JOB_COMPLETION_INDEX)"']
      terminationGracePeriodSeconds: 2
