# Traefik as the controller of a Gateway. 20-web.yaml has an HTTPRoute to try. Install Gateway API's definitions first.
#
#   kubectl apply --server-side -f https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.5.1/standard-install.yaml
#   trellis apply -f examples/gateway
#   trellis -n gateway rollout status deployment/traefik
#   trellis-lab expose service/traefik 8080:http --namespace gateway
#   curl -H 'Host: web.localhost' http://127.0.0.1:8080/
#   trellis why httproute/gateway-web
#
# Outside a lab, use port 80 of the address that `trellis -n gateway get gateway main` shows.
apiVersion: v1
kind: Namespace
metadata:
  name: gateway
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: traefik
  namespace: gateway
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: traefik-gateway
rules:
  - apiGroups: [""]
    resources: [namespaces, services, secrets, configmaps]
    verbs: [get, list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses, gateways, httproutes, grpcroutes, tlsroutes, referencegrants, backendtlspolicies]
    verbs: [get, list, watch]
  - apiGroups: [gateway.networking.k8s.io]
    resources: [gatewayclasses/status, gateways/status, httproutes/status, grpcroutes/status, tlsroutes/status, backendtlspolicies/status]
    verbs: [update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: traefik-gateway
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik-gateway}
subjects:
  - {kind: ServiceAccount, name: traefik, namespace: gateway}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: traefik
spec:
  controllerName: traefik.io/gateway-controller
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: main
  namespace: gateway
spec:
  gatewayClassName: traefik
  listeners:
    # The port is that of Traefik's entry point, not of its Service.
    - name: http
      protocol: HTTP
      port: 8000
      allowedRoutes:
        namespaces: {from: All}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: traefik
  namespace: gateway
spec:
  selector:
    matchLabels: {app: traefik}
  template:
    metadata:
      labels: {app: traefik}
    spec:
      serviceAccountName: traefik
      containers:
        - name: traefik
          image: traefik:v3.7
          imagePullPolicy: IfNotPresent
          args:
            - --global.checknewversion=false
            - --global.sendanonymoususage=false
            - --entrypoints.web.address=:8000
            - --providers.kubernetesgateway.statusaddress.service.namespace=gateway
            - --providers.kubernetesgateway.statusaddress.service.name=traefik
            - --ping=true
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /ping, port: 8080}
            periodSeconds: 2
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          securityContext:
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
---
apiVersion: v1
kind: Service
metadata:
  name: traefik
  namespace: gateway
spec:
  type: LoadBalancer
  selector: {app: traefik}
  ports:
    - {name: http, port: 80, targetPort: http}
