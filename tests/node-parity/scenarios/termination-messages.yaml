# The message in a terminated container's status.
.anchors:
  - &message
    - wait: Ended
    - status: [containerStatuses.*.terminated.message, containerStatuses.*.terminated.exitCode]
  - &fallback {terminationMessagePolicy: FallbackToLogsOnError}

from the file:
  - pod: printf ' two\nlines \n\n' >/dev/termination-log
  - *message

as another user with a read-only root:
  - pod:
      containers:
        - sh: stat -c '%a %u %s' /dev/termination-log >/dev/termination-log; exit 1
          securityContext: {runAsUser: 1000, readOnlyRootFilesystem: true}
  - *message

at another path:
  - pod: {containers: [{sh: "test -e /dev/termination-log; echo $? >/new/dir/message", terminationMessagePath: /new/dir/message}]}
  - *message

inside a volume:
  - pod:
      containers: [{sh: echo text >/v/message, terminationMessagePath: /v/message, volumeMounts: [{name: v, mountPath: /v}]}]
      volumes: [{name: v, emptyDir: {}}]
  - *message

a long file:
  - pod: seq 3000 >/dev/termination-log
  - *message

many containers share a limit:
  - pod:
      initContainers: [{name: i, sh: "true"}]
      containers: [{name: a, sh: &long seq 3000 >/dev/termination-log}, {name: b, sh: *long}, {name: c, sh: *long}]
  - *message

bytes that are not UTF-8:
  - pod: printf 'a\377\376b\342\202c\000d' >/dev/termination-log
  - *message

from the log:
  - pod: {containers: [{<<: *fallback, sh: "echo out; sleep 3; echo err >&2; exit 1"}]}
  - *message

from a log without a last newline:
  - pod: {containers: [{<<: *fallback, sh: "printf 'a\\nb'; exit 1"}]}
  - *message

from many short lines:
  - pod: {containers: [{<<: *fallback, sh: "seq 500; exit 1"}]}
  - *message

from long lines:
  - pod: {containers: [{<<: *fallback, sh: "echo first; seq 7000 | tr '\\n' ' '; echo; exit 1"}]}
  - *message

from a line that ends just after a cut:
  - pod: {containers: [{<<: *fallback, sh: "seq 7000 | tr '\\n' ' ' | head -c 16400; echo; exit 1"}]}
  - *message

not from the log after success or with a file:
  - pod:
      containers:
        - {<<: *fallback, name: a, sh: echo log}
        - {<<: *fallback, name: b, sh: "echo log; echo file >/dev/termination-log; exit 1"}
        - {name: c, sh: "echo log; exit 1"}
  - *message

of the previous run:
  - pod:
      restartPolicy: OnFailure
      containers: [{sh: "echo x >>/d/runs; n=$(wc -l </d/runs); echo run $n >>/dev/termination-log; [ $n = 3 ] && sleep 600", volumeMounts: [{name: d, mountPath: /d}]}]
      volumes: [{name: d, emptyDir: {}}]
  - wait: {containerStatuses.c.restartCount: 2, containerStatuses.c.ready: true}
  - status: containerStatuses.c.lastState.terminated.message
