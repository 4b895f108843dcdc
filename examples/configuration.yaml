# Configuration from a ConfigMap, a Secret and the downward API,
# as environment variables and as files.
#
#   trellis apply -f examples/configuration.yaml
#   trellis logs configuration
apiVersion: v1
kind: ConfigMap
metadata:
  name: configuration
data:
  greeting: hello
  app.properties: |
    color=green
---
apiVersion: v1
kind: Secret
metadata:
  name: configuration
stringData:
  password: example-only
---
apiVersion: v1
kind: Pod
metadata:
  name: configuration
spec:
  containers:
    - name: app
      image: busybox
      imagePullPolicy: IfNotPresent
      command:
        - sh
        - -c
        - |
          trap 'exit 0' TERM
          echo "$GREETING from $POD_NAME"
          cat /config/app.properties
          ls /secrets
          while true; do sleep 1; done
      # Environment variables are read once, when the container starts.
      env:
        - name: GREETING
          valueFrom:
            configMapKeyRef:
              name: configuration
              key: greeting
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
      # Files follow changes to the ConfigMap and the Secret.
      volumeMounts:
        - name: config
          mountPath: /config
          readOnly: true
        - name: secrets
          mountPath: /secrets
          readOnly: true
  volumes:
    - name: config
      configMap:
        name: configuration
    - name: secrets
      secret:
        secretName: configuration
