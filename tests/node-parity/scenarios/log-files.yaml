# The files under /var/log, by which log shippers find a Pod.
names:
  - pod: {initContainers: [{name: init, sh: echo i}]}
  - wait: Ready
  - node: cd /var/log/containers && ls p_$NS"_"*
    expect: _c-\(container\)\.log
  - node: cd /var/log/pods && find $NS"_"* | sort
    expect: _p_\(uid\)/c/0\.log
  - node: readlink -f /var/log/containers/p_$NS"_c-$CONTAINER_ID.log"

the form of a container ID:
  - pod: {}
  - wait: Ready
  - shell: echo $CONTAINER_ID | grep -cE '^[0-9a-f]{64}$'

records:
  - pod: echo out; sleep 3; echo err >&2; sleep 3; echo; head -c 16390 /dev/zero | tr '\0' x; echo; printf last
  - wait: Ended
  - node: cat /var/log/pods/$NS"_"*/c/0.log

names after a restart:
  - pod:
      restartPolicy: OnFailure
      containers: [{sh: "echo x >>/d/runs; n=$(wc -l </d/runs); echo run $n; [ $n = 2 ] && sleep 600", volumeMounts: [{name: d, mountPath: /d}]}]
      volumes: [{name: d, emptyDir: {}}]
  - wait: {log: run 2, containerStatuses.c.restartCount: 1, containerStatuses.c.ready: true}
  - node: cd /var/log/pods/$NS"_"*/c && grep . *.log
  - node: cat /var/log/containers/p_$NS"_c-$CONTAINER_ID.log"; ls /var/log/containers | grep $NS

a shipper reads through a hostPath:
  - pod: echo text
  - wait: Ended
  - pod:
      containers: [{sh: 'cat /var/log/containers/p_$NS"_c-$CONTAINER_ID.log"', volumeMounts: [{name: logs, mountPath: /var/log, readOnly: true}]}]
      volumes: [{name: logs, hostPath: {path: /var/log}}]
    name: shipper
  - {wait: Ended, of: shipper}
  - {logs: , of: shipper, expect: stdout F text}

modes:
  - pod: echo text
  - wait: Ended
  - node: cd /var/log/pods/$NS"_"* && stat -c '%n %a %u:%g' . c c/0.log

the files go with the Pod:
  - pod: {}
  - wait: Ready
  - node: ls /var/log/containers /var/log/pods | grep -c $NS
  - delete: p
  - wait: {node: "! ls /var/log/containers /var/log/pods | grep -q $NS"}
