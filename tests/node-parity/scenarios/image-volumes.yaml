# The directories that an image declares with VOLUME.
.image: &image
  - image:
      config: {Volumes: {/data: {}}}
      files:
        data/: {uid: 1000, gid: 50, mode: 02750}
        data/seed: {content: "seed\n", uid: 7, gid: 8, mode: 04711}
        data/sub/: {mode: 01777}
        data/sub/link: {link: /etc/passwd, uid: 9}
.report: &report
  - wait: Ended
  - logs:
    sort: true
.empty: &empty [{name: v, emptyDir: {}}]

its content:
  - *image
  - pod: find /data -exec stat -c '%N %a %u:%g' {} +; stat -c %Y /data/seed; cat /data/seed; grep -c ' /data ' /proc/mounts
  - *report

one that the image lacks:
  - image: {config: {Volumes: {/a/b: {}, relative/: {}}}}
  - pod: {securityContext: {runAsUser: 1000, fsGroup: 2000}, containers: [{sh: "stat -c '%n %a %u:%g' /a /a/b /relative; grep -c ' /relative ' /proc/mounts"}]}
  - *report

it can hold an overlay:
  - *image
  - pod:
      containers: [{sh: "mkdir l u w m; mount -t overlay -o lowerdir=l,upperdir=u,workdir=w overlay m && touch m/x && ls u", workingDir: /data, securityContext: {privileged: true}}]
  - *report

in a read-only root:
  - *image
  - pod: {containers: [{sh: "touch /data/x /x /tmp/x; ls /data", securityContext: {readOnlyRootFilesystem: true}}]}
  - *report

a restart starts from the image:
  - *image
  - pod:
      restartPolicy: OnFailure
      containers: [{sh: "ls /data; test -e /v/ran && exit; touch /v/ran /data/x; rm /data/seed; exit 1", volumeMounts: [{name: v, mountPath: /v}]}]
      volumes: *empty
  - *report

containers do not share it:
  - *image
  - pod: {initContainers: [{name: i, sh: touch /data/x}], containers: [{sh: ls /data}]}
  - *report

the Pod's mount wins:
  - *image
  - pod: {containers: [{sh: "ls /data; touch /data/x; stat -c %a /data", volumeMounts: [{name: v, mountPath: /data/, readOnly: true}]}], volumes: *empty}
  - *report

the Pod's mount inside it:
  - *image
  - pod: {containers: [{sh: "touch /data/sub/x; ls /data /v", volumeMounts: [{name: v, mountPath: /data/sub}, {name: v, mountPath: /v}]}], volumes: *empty}
  - *report

the Pod's mount around it:
  - image: {config: {Volumes: {/srv/db: {}}}}
  - pod: {containers: [{sh: "mkdir -p /srv/db; touch /srv/db/rows; echo kept: $(ls /v/db)", volumeMounts: [{name: v, mountPath: /srv}, {name: v, mountPath: /v}]}], volumes: *empty}
  - *report

one inside another:
  - image: {config: {Volumes: {/a/b: {}, /a: {}}}, files: {a/: , a/one: "", a/b/: , a/b/two: ""}}
  - pod: find /a | sort; grep -cE ' /a(/b)? ' /proc/mounts
  - *report

one behind a link:
  - image: {config: {Volumes: {/link: {}, /climbing: {}}}, files: {srv/: {uid: 5}, srv/file: "", link: {link: /srv}, climbing: {link: ../../../root}}}
  - pod: stat -Lc '%n %u' /link; ls /link /climbing; grep -cE ' /(srv|root) ' /proc/mounts
  - *report

the node's files inside it:
  - image: {config: {Volumes: {/etc: {}, /var/run: {}}}}
  - pod: cat /etc/hostname; head -1 /etc/passwd; ls /var/run/secrets/kubernetes.io/serviceaccount
  - *report

a missing working directory in it:
  - *image
  - pod: {containers: [{sh: "pwd; ls /data", workingDir: /data/new}]}
  - *report

one that is a file:
  - image: {config: {Volumes: {/etc/passwd: {}}}}
  - pod: echo ran
  - wait: {event: Failed|ImageVolumeIgnored}
  - events: [Failed, ImageVolumeIgnored]

one on the cgroups:
  - image: {config: {Volumes: {/sys/fs/cgroup: {}}}}
  - pod: test -e /sys/fs/cgroup/memory && echo cgroups || echo empty
  - *report
