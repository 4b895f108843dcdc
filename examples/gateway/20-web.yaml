# nginx behind an HTTPRoute. Browsers resolve *.localhost to this machine: http://web.localhost:8080/
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gateway-web
spec:
  replicas: 2
  selector:
    matchLabels: {app: gateway-web}
  template:
    metadata:
      labels: {app: gateway-web}
    spec:
      containers:
        - name: nginx
          image: nginx
          imagePullPolicy: IfNotPresent
          ports:
            - {name: http, containerPort: 80}
          readinessProbe:
            httpGet: {path: /, port: http}
            periodSeconds: 2
---
apiVersion: v1
kind: Service
metadata:
  name: gateway-web
spec:
  selector: {app: gateway-web}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: gateway-web
spec:
  parentRefs:
    - {name: main, namespace: gateway}
  hostnames: [web.localhost]
  rules:
    - matches:
        - path: {type: PathPrefix, value: /}
      backendRefs:
        - {name: gateway-web, port: 80}
