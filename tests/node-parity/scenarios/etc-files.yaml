# The hostname, /etc/hosts, /etc/hostname and /etc/resolv.conf.
.log: &log [{wait: Succeeded}, {logs: }]
.names: &names hostname; echo $HOSTNAME; cat /etc/hostname /etc/hosts
.writable: &writable for f in hosts hostname resolv.conf; do stat -c '%n %a %u %g' /etc/$f; (echo >>/etc/$f) 2>/dev/null && echo writable; done; true

the default names: [{pod: *names}, *log]
a hostname and a subdomain: [{pod: {hostname: h, subdomain: s, containers: [{sh: *names}]}}, *log]
hostnameOverride: [{pod: {hostnameOverride: db.example.com, hostname: h, subdomain: s, containers: [{sh: *names}]}}, *log]

a fully qualified hostname:
  - pod: {subdomain: s, setHostnameAsFQDN: true, containers: [{sh: *names}]}
  - *log

a long Pod name:
  - pod: *names
    name: &long aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-tail
  - {wait: Succeeded, of: *long}
  - {logs: , of: *long}

host aliases:
  - pod: {hostAliases: [{ip: 192.0.2.7, hostnames: [a, b.example]}, {ip: "2001:db8::1", hostnames: [c]}], containers: [{sh: *names}]}
  - *log

names on the host network:
  - pod: {hostNetwork: true, hostname: h, hostAliases: [{ip: 192.0.2.7, hostnames: [a]}], containers: [{sh: hostname; echo $HOSTNAME; cat /etc/hostname; head -1 /etc/hosts; tail -3 /etc/hosts}]}
  - *log

the files on a writable root: [{pod: *writable}, *log]
the files on a read-only root: [{pod: {containers: [{sh: *writable, securityContext: {readOnlyRootFilesystem: true}}]}}, *log]

edits by an init container:
  - pod:
      initContainers: [{name: i, sh: "for f in hosts hostname resolv.conf; do echo '# edit' >>/etc/$f; done"}]
      containers: [{sh: grep -c edit /etc/hosts /etc/hostname /etc/resolv.conf}]
  - *log

edits across a restart:
  - pod:
      restartPolicy: OnFailure
      containers: [{sh: "grep -c edit /etc/hosts /etc/hostname /etc/resolv.conf && exit; for f in hosts hostname resolv.conf; do echo '# edit' >>/etc/$f; done; exit 1"}]
  - *log

a volume on a file or on all of etc:
  - apply: {kind: ConfigMap, metadata: {name: m}, data: {hosts: "own\n"}}
  - pod:
      volumes: [{name: m, configMap: {name: m}}, {name: e, emptyDir: {}}]
      containers:
        - {sh: cat /etc/hosts, volumeMounts: [{name: m, mountPath: /etc/hosts, subPath: hosts}]}
        - {name: all, sh: ls /etc; echo $HOME, volumeMounts: [{name: e, mountPath: /etc}]}
  - wait: Succeeded
  - logs: c
  - logs: all

dnsPolicy None:
  - pod:
      dnsPolicy: None
      dnsConfig: {nameservers: [192.0.2.1, 192.0.2.1], searches: [b.example., a.example], options: [{name: rotate, value: ""}]}
      containers: [{sh: cat /etc/resolv.conf}]
  - *log

too many nameservers:
  - pod: {dnsConfig: {nameservers: [192.0.2.11, 192.0.2.12, 192.0.2.13], searches: [cluster.local, x], options: [{name: ndots, value: "2"}]}, containers: [{sh: cat /etc/resolv.conf}]}
  - *log
  - events: [DNSConfigForming]
