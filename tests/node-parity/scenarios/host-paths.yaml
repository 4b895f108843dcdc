# hostPath volumes: when they are created and checked, and what they show of the node.
.report: &report
  - wait: Ended
  - logs:
    sort: true
.stat: &stat {sh: "stat -c '%F %a %u:%g' /v", volumeMounts: [{name: v, mountPath: /v}]}
.refused: &refused
  - wait: {event: FailedMount, containerStatuses.c.state.waiting.reason: .+}
  - status: [phase, containerStatuses.c.state]
# Prints whether the Pod's output is the same as the node's, which it finds in /out/node.
.compare: &compare
  - wait: Ended
  - node: cd /tmp/$NS; test -s node && cmp node pod && echo same
    expect: same
.out: &out {name: out, hostPath: {path: /tmp/$NS}}
.mounts: &mounts [{name: out, mountPath: /out}, {name: v, mountPath: /v, readOnly: true}]
.disk: &disk
  - node: mkdir -p /tmp/$NS && cd /tmp/$NS && mount -t tmpfs tmpfs . && cd /tmp/$NS && mount --make-shared . && mkdir early late && mount -t tmpfs tmpfs early
.unmount: &unmount
  - node: umount -l /tmp/$NS

a missing path without a type:
  - pod: {securityContext: {runAsUser: 1000, fsGroup: 2000}, containers: [*stat], volumes: [{name: v, hostPath: {path: /tmp/$NS/a/b}}]}
  - *report
  - node: stat -c '%a %u:%g' /tmp/$NS/a

a path without a type is created for its container:
  - pod:
      initContainers: [{name: i, sh: "ls /out; echo made >/out/file", volumeMounts: [{name: out, mountPath: /out}]}]
      containers: [*stat]
      volumes: [*out, {name: v, hostPath: {path: /tmp/$NS/file}}]
  - *report
  - logs: i

a path with a type is created before the init containers:
  - pod:
      initContainers: [{name: i, sh: "cd /out; stat -c '%n %F %a' *", volumeMounts: [{name: out, mountPath: /out}]}]
      containers: [*stat]
      volumes: [*out, {name: v, hostPath: {path: /tmp/$NS/dir, type: DirectoryOrCreate}}]
  - *report
  - logs: i

a path is not created for a container that cannot start:
  - pod: {containers: [{<<: *stat, image: trellis.local/absent:1, imagePullPolicy: Never}], volumes: [{name: v, hostPath: {path: /tmp/$NS}}]}
  - wait: {containerStatuses.c.state.waiting.reason: ErrImageNeverPull}
  - node: test -e /tmp/$NS || echo absent

a path is created again for a restart:
  - pod:
      restartPolicy: OnFailure
      containers: [{sh: "test -e /out/ran && exec ls -d /out/dir; touch /out/ran; rmdir /out/dir; exit 1", volumeMounts: *mounts}]
      volumes: [*out, {name: v, hostPath: {path: /tmp/$NS/dir, type: DirectoryOrCreate}}]
  - *report

a directory inherits setgid:
  - node: mkdir -m 2775 /tmp/$NS && chgrp 50 /tmp/$NS
  - pod: {containers: [*stat], volumes: [{name: v, hostPath: {path: /tmp/$NS/new, type: DirectoryOrCreate}}]}
  - *report

FileOrCreate:
  - node: mkdir /tmp/$NS
  - pod: {containers: [*stat], volumes: [{name: v, hostPath: {path: /tmp/$NS/file, type: FileOrCreate}}]}
  - *report

FileOrCreate without its directory:
  - pod: {containers: [*stat], volumes: [{name: v, hostPath: {path: /tmp/$NS/file, type: FileOrCreate}}]}
  - *refused

a Directory that appears later:
  - pod: {containers: [*stat], volumes: [{name: v, hostPath: {path: /tmp/$NS, type: Directory}}]}
  - *refused
  - node: mkdir -m 750 /tmp/$NS
  - *report

a File that is a directory:
  - pod: {containers: [*stat], volumes: [{name: v, hostPath: {path: /tmp, type: File}}]}
  - *refused

a character device:
  - pod: {containers: [{<<: *stat, sh: "stat -c '%F %t:%T' /v; head -c 2 /v | wc -c"}], volumes: [{name: v, hostPath: {path: /dev/zero, type: CharDevice}}]}
  - *report

a link to a directory:
  - node: mkdir -p /tmp/$NS/real && chmod 711 /tmp/$NS/real && ln -s /tmp/$NS/real /tmp/$NS/link
  - pod: {containers: [*stat], volumes: [{name: v, hostPath: {path: /tmp/$NS/link, type: Directory}}]}
  - *report

proc without host namespaces:
  - node: mkdir /tmp/$NS && cat /proc/1/comm /proc/1/net/dev | cut -d':' -f1 | head -4 >/tmp/$NS/node
  - pod: {containers: [{sh: "cat /v/1/comm /v/1/net/dev | cut -d: -f1 | head -4 >/out/pod", volumeMounts: *mounts}], volumes: [*out, {name: v, hostPath: {path: /proc}}]}
  - *compare

proc with host namespaces:
  - node: mkdir /tmp/$NS && cat /proc/1/comm /proc/1/comm >/tmp/$NS/node
  - pod:
      hostPID: true
      hostNetwork: true
      containers: [{sh: cat /v/1/comm /proc/1/comm >/out/pod, volumeMounts: *mounts}]
      volumes: [*out, {name: v, hostPath: {path: /proc}}]
  - *compare

proc with a shared process namespace:
  - node: mkdir /tmp/$NS && cat /proc/1/comm >/tmp/$NS/node
  - pod: {shareProcessNamespace: true, containers: [{sh: cat /v/1/comm >/out/pod, volumeMounts: *mounts}], volumes: [*out, {name: v, hostPath: {path: /proc}}]}
  - *compare

a part of proc:
  - node: mkdir /tmp/$NS && cat /proc/1/comm >/tmp/$NS/node
  - pod: {containers: [{sh: cat /v/comm >/out/pod, volumeMounts: *mounts}], volumes: [*out, {name: v, hostPath: {path: /proc/1}}]}
  - *compare

the network of proc:
  - node: mkdir /tmp/$NS && stat -c %i /proc/net/dev >/tmp/$NS/node
  - pod: {containers: [{sh: stat -c %i /v/dev >/out/pod, volumeMounts: *mounts}], volumes: [*out, {name: v, hostPath: {path: /proc/net}}]}
  - *compare

sys:
  - node: mkdir /tmp/$NS && stat -c %d:%i /sys/class/net/lo /sys/fs/cgroup/memory /sys/fs/cgroup/pids >/tmp/$NS/node
  - pod:
      containers: [{sh: "stat -c %d:%i /v/class/net/lo /v/fs/cgroup/memory /v/fs/cgroup/pids >/out/pod", volumeMounts: *mounts}]
      volumes: [*out, {name: v, hostPath: {path: /sys}}]
  - *compare

cgroups at their own path:
  - node: mkdir /tmp/$NS && stat -c %d:%i /sys/fs/cgroup/memory >/tmp/$NS/node
  - pod:
      containers: [{sh: "stat -c %d:%i /sys/fs/cgroup/memory >/out/pod", volumeMounts: [{name: out, mountPath: /out}, {name: v, mountPath: /sys/fs/cgroup}]}]
      volumes: [*out, {name: v, hostPath: {path: /sys/fs/cgroup}}]
  - *compare

the root:
  - node: mkdir /tmp/$NS && { cat /proc/1/comm; stat -c %d:%i /sys/class/net/lo /sys/fs/cgroup/memory /dev/null /run; } >/tmp/$NS/node
  - pod:
      containers:
        - sh: cd /v; { cat proc/1/comm; stat -c %d:%i sys/class/net/lo sys/fs/cgroup/memory dev/null run; } >/out/pod
          volumeMounts: [{name: out, mountPath: /out}, {name: v, mountPath: /v, readOnly: true, mountPropagation: HostToContainer}]
      volumes: [*out, {name: v, hostPath: {path: /}}]
  - *compare

readOnly leaves inner mounts writable:
  - *disk
  - pod: {containers: [{sh: "touch /v/x; touch /v/early/x && echo written", volumeMounts: [{name: v, mountPath: /v, readOnly: true}]}], volumes: [{name: v, hostPath: {path: /tmp/$NS}}]}
  - *report
  - *unmount

later mounts need HostToContainer:
  - *disk
  - pod:
      containers: [{volumeMounts: [{name: v, mountPath: /private}, {name: v, mountPath: /slave, mountPropagation: HostToContainer}]}]
      volumes: [{name: v, hostPath: {path: /tmp/$NS}}]
  - wait: Ready
  - node: mount -t tmpfs tmpfs /tmp/$NS/late && touch /tmp/$NS/late/file
  - exec: ls /private/late /slave/late
  - *unmount

a container's mounts need Bidirectional:
  - *disk
  - pod:
      containers:
        - sh: for d in slave shared; do mkdir /$d/$d; mount -t tmpfs tmpfs /$d/$d; touch /$d/$d/file; done
          securityContext: {privileged: true}
          volumeMounts: [{name: v, mountPath: /slave, mountPropagation: HostToContainer}, {name: v, mountPath: /shared, mountPropagation: Bidirectional}]
      volumes: [{name: v, hostPath: {path: /tmp/$NS}}]
  - *report
  - node: cd /tmp/$NS; ls slave shared
  - *unmount

the node's mount flags stay:
  - node: mkdir /tmp/$NS && mount -t tmpfs -o nosuid,nodev,noexec,noatime tmpfs /tmp/$NS
  - pod: {containers: [{<<: *stat, sh: "awk '$5 == \"/v\" {print $6}' /proc/self/mountinfo"}], volumes: [{name: v, hostPath: {path: /tmp/$NS}}]}
  - *report
  - *unmount

fsGroup changes a local volume:
  - node: mkdir -p /tmp/$NS/dir && cd /tmp/$NS && touch file && chmod 4500 file && mkfifo -m 600 pipe && ln -s /etc/passwd link
  - apply:
      kind: PersistentVolume
      metadata: {name: $NS}
      spec:
        {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], storageClassName: $NS, local: {path: /tmp/$NS},
          nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}
  - apply: {kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], storageClassName: $NS, resources: {requests: {storage: 1Gi}}}}
  - wait: {phase: Bound}
    of: persistentvolumeclaim/data
  - pod:
      securityContext: {fsGroup: 2000}
      containers: [{<<: *stat, sh: "stat -c '%n %a %u:%g' /v /v/*"}]
      volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]
  - *report
