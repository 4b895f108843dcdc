# The objects of mistakes.rs. It is one list so that they can share anchors.
apiVersion: v1
kind: List
items:
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web, labels: {team: shop}}
  spec:
    replicas: 2
    selector: {matchLabels: {app: web}}
    template:
      metadata: {labels: {app: web, tier: front}}
      spec: &server
        terminationGracePeriodSeconds: 0
        containers:
        - &c {name: c, image: "trellis.local/demo/web:1", ports: [{name: http, containerPort: 8080}]}

# Selectors, ports and protocols
- &pod
  apiVersion: v1
  kind: Pod
  metadata: {name: worker, labels: {app: worker, tier: front}}
  spec: {<<: *server, containers: [&idle {<<: *c, command: [sleep, "3600"]}]}
- <<: *pod
  metadata: {name: loopback, labels: {app: loopback}}
  spec: {<<: *server, containers: [{<<: *c, command: [httpd, -f, -p, "127.0.0.1:8080"]}]}
- &service
  apiVersion: v1
  kind: Service
  metadata: {name: web}
  spec: &web {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
- {<<: *service, metadata: {name: wide}, spec: {<<: *web, selector: {tier: front}}}
- {<<: *service, metadata: {name: udp}, spec: {<<: *web, ports: [{port: 8080, protocol: UDP}]}}
- {<<: *service, metadata: {name: udp-named}, spec: {<<: *web, ports: [{port: 80, targetPort: http, protocol: UDP}]}}
- {<<: *service, metadata: {name: swapped}, spec: {<<: *web, ports: [{port: 8080, targetPort: 80}]}}
- {<<: *service, metadata: {name: loopback}, spec: {<<: *web, selector: {app: loopback}}}
- {<<: *service, metadata: {name: headless}, spec: {<<: *web, clusterIP: None}}
- {<<: *service, metadata: {name: outer-labels}, spec: {<<: *web, selector: {team: shop}}}
- {<<: *service, metadata: {name: local}, spec: {<<: *web, internalTrafficPolicy: Local}}
- {<<: *service, metadata: {name: short-alias}, spec: {type: ExternalName, externalName: web.mistakes}}
- {<<: *service, metadata: {name: manual}, spec: {ports: [{name: http, port: 80}]}}
- apiVersion: discovery.k8s.io/v1
  kind: EndpointSlice
  metadata: {name: manual, labels: {kubernetes.io/service-name: manual}}
  addressType: IPv4
  ports: [{name: web, port: 80}]
  endpoints: [{addresses: [192.0.2.1]}]
- apiVersion: networking.k8s.io/v1
  kind: Ingress
  metadata: {name: site}
  spec: {defaultBackend: {service: {name: web, port: {number: 8080}}}}

# Policies
- &policy
  apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata: {name: guarded}
  spec: {podSelector: {matchLabels: {app: guarded}}, ingress: [{ports: [{port: 80}]}]}
- <<: *policy
  metadata: {name: lonely}
  spec: {podSelector: {matchLabels: {app: lonely}}, ingress: [{from: [{podSelector: {matchLabels: {app: clinet}}}]}]}
- <<: *policy
  metadata: {name: private}
  spec: {podSelector: {matchLabels: {app: private}}, ingress: [{from: [{podSelector: {matchLabels: {app: insider}}}]}]}
- <<: *policy
  metadata: {name: stray}
  spec: {podSelector: {matchLabels: {app: nobody}}, policyTypes: [Ingress], egress: [{}]}
- <<: *policy
  metadata: {name: no-dns}
  spec: {podSelector: {matchLabels: {app: no-dns}}, policyTypes: [Egress], egress: [{ports: [{port: 53}]}]}
- {<<: *pod, metadata: {name: guarded, labels: {app: guarded}}, spec: *server}
- {<<: *pod, metadata: {name: lonely, labels: {app: lonely}}, spec: *server}
- {<<: *pod, metadata: {name: private, labels: {app: private}}, spec: *server}
- {<<: *service, metadata: {name: guarded}, spec: {<<: *web, selector: {app: guarded}}}
- {<<: *service, metadata: {name: lonely}, spec: {<<: *web, selector: {app: lonely}}}
- {<<: *service, metadata: {name: private}, spec: {<<: *web, selector: {app: private}}}
- {<<: *service, metadata: {name: private-port}, spec: {<<: *web, selector: {app: private}, type: NodePort}}

# Clients
- <<: *pod
  metadata: {name: insider, labels: {app: insider}}
  spec: &client {<<: *server, containers: [{<<: *idle, env: [{name: URL, value: "http://private/"}]}]}
- {<<: *pod, metadata: {name: outsider}, spec: *client}
- {<<: *pod, metadata: {name: node-dns, labels: {app: insider}}, spec: {<<: *client, dnsPolicy: Default}}
- <<: *pod
  metadata: {name: no-dns, labels: {app: no-dns}}
  spec: {<<: *server, containers: [{<<: *c, command: [sh, -c, "timeout 1 wget -q web; exit 1"]}]}
- <<: *pod
  metadata: {name: misspelt}
  spec: {<<: *server, containers: [{<<: *c, command: [wget, "http://wbe/"]}]}
- <<: *pod
  metadata: {name: wrong-port}
  spec: {<<: *server, containers: [{<<: *idle, env: [{name: BACKEND, value: "web:8080"}]}]}

# A chain: a Pod waits for a Service whose Pod lacks a Secret.
- <<: *pod
  metadata: {name: waiting}
  spec:
    <<: *server
    initContainers:
    - name: wait
      image: trellis.local/demo/web:1
      command: [sh, -c, "until nc db 80 2>/dev/null; do echo waiting for the database; sleep 2; done"]
- {<<: *service, metadata: {name: db}, spec: {<<: *web, selector: {app: db}}}
- apiVersion: apps/v1
  kind: Deployment
  metadata: {name: db}
  spec:
    selector: {matchLabels: {app: db}}
    template:
      metadata: {labels: {app: db}}
      spec: {<<: *server, containers: [{<<: *c, envFrom: [{secretRef: {name: login}}]}]}

# StatefulSets and Jobs
- {<<: *service, metadata: {name: named}, spec: {clusterIP: None, selector: {app: named}}}
- {<<: *service, metadata: {name: peers}, spec: {clusterIP: None, selector: {app: peers}}}
- &set
  apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: named}
  spec:
    serviceName: named
    updateStrategy: {rollingUpdate: {partition: 1}}
    selector: {matchLabels: {app: named}}
    template: {metadata: {labels: {app: named}}, spec: *server}
- <<: *set
  metadata: {name: nameless}
  spec:
    serviceName: absent
    selector: {matchLabels: {app: nameless}}
    template: {metadata: {labels: {app: nameless}}, spec: *server}
    volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
- <<: *set
  metadata: {name: unselected}
  spec:
    serviceName: named
    selector: {matchLabels: {app: unselected}}
    template: {metadata: {labels: {app: unselected}}, spec: *server}
- <<: *set
  metadata: {name: peers}
  spec:
    serviceName: peers
    replicas: 2
    selector: {matchLabels: {app: peers}}
    template:
      metadata: {labels: {app: peers}}
      spec:
        <<: *server
        initContainers:
        - {name: join, image: "trellis.local/demo/web:1", command: [sh, -c, "until wget -q peers-1.peers; do sleep 2; done"]}
- apiVersion: batch/v1
  kind: Job
  metadata: {name: sidecar}
  spec:
    template:
      spec:
        <<: *server
        restartPolicy: Never
        containers: [{<<: *c, command: [echo]}, {name: proxy, image: "trellis.local/demo/web:1"}]
