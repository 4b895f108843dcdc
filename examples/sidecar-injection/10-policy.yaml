# Sidecar injection as a service mesh does it. Every new Pod in a Namespace with the label `mesh: enabled` gets:
#   - an init container with NET_ADMIN, which redirects the Pod's connections to and from port 80;
#   - a proxy, which receives them and adds a header. The application is not changed and needs no privileges.
#
#   trellis apply -f examples/sidecar-injection
#   trellis -n mesh wait --for=condition=Ready pod --all --timeout=120s
#   trellis -n mesh exec client -c client -- wget -S -O /dev/null http://web
#
# The response has `X-Mesh-Inbound: web` and `X-Mesh-Outbound: client`: it has passed through both proxies.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata:
  name: mesh-injection
spec:
  failurePolicy: Fail
  reinvocationPolicy: Never
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  matchConditions:
  # On the host's network, the rules would redirect the node's own traffic.
  - name: has-own-network
    expression: "!has(object.spec.hostNetwork) || !object.spec.hostNetwork"
  - name: not-injected-yet
    expression: "!has(object.spec.initContainers) || !object.spec.initContainers.exists(c, c.name == 'mesh-proxy')"
  mutations:
  - patchType: ApplyConfiguration
    applyConfiguration:
      expression: >
        Object{spec: Object.spec{
          volumes: [Object.spec.volumes{name: "mesh", configMap: Object.spec.volumes.configMap{name: "mesh"}}]
        }}
  # The lists `command` and `capabilities.add` are atomic, so they need a JSON patch.
  - patchType: JSONPatch
    jsonPatch:
      expression: >
        (has(object.spec.initContainers) ? [] : [JSONPatch{op: "add", path: "/spec/initContainers", value: []}]) + [
          JSONPatch{op: "add", path: "/spec/initContainers/0", value: Object.spec.initContainers{
            name: "mesh-redirect",
            image: "nicolaka/netshoot:v0.13",
            command: ["nft", "-f", "/mesh/redirect.nft"],
            securityContext: Object.spec.initContainers.securityContext{
              runAsUser: 0,
              runAsNonRoot: false,
              capabilities: Object.spec.initContainers.securityContext.capabilities{drop: ["ALL"], add: ["NET_ADMIN"]}
            },
            volumeMounts: [Object.spec.initContainers.volumeMounts{name: "mesh", mountPath: "/mesh"}]
          }},
          JSONPatch{op: "add", path: "/spec/initContainers/1", value: Object.spec.initContainers{
            name: "mesh-proxy",
            image: "nginx:1.27",
            command: ["sh", "/mesh/proxy.sh"],
            restartPolicy: "Always",
            securityContext: Object.spec.initContainers.securityContext{runAsUser: 1337, runAsGroup: 1337},
            startupProbe: Object.spec.initContainers.startupProbe{
              periodSeconds: 1,
              failureThreshold: 60,
              tcpSocket: Object.spec.initContainers.startupProbe.tcpSocket{port: 15006}
            },
            volumeMounts: [Object.spec.initContainers.volumeMounts{name: "mesh", mountPath: "/mesh"}]
          }}
        ]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata:
  name: mesh-injection
spec:
  policyName: mesh-injection
  matchResources:
    namespaceSelector:
      matchLabels: {mesh: enabled}
