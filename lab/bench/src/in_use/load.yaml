# The applications of a small cluster. load.rs adds the Leases, the CRDs and Helm's Secrets.
apiVersion: v1
kind: ConfigMap
metadata: {name: site}
data:
  index.html: ok
  serve: |
    httpd -f -p 8080 -h /site &
    # Only once, so that the applications write nothing to the disk that is measured.
    touch /scratch/alive
    while true; do
      echo "level=info pod=$HOSTNAME method=GET path=/api/items status=200 duration=3ms"
      sleep 2
    done
---
apiVersion: v1
kind: Secret
metadata: {name: login}
stringData: {password: example}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 19
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web, load: server}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: trellis.local/demo/web:1
          command: [sh, /site/serve]
          resources:
            requests: {cpu: 10m, memory: 4Mi}
          readinessProbe:
            httpGet: {port: 8080}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {port: 8080}
            timeoutSeconds: 5
          volumeMounts:
            - {name: site, mountPath: /site}
            - {name: login, mountPath: /login}
            - {name: scratch, mountPath: /scratch}
      volumes:
        - {name: site, configMap: {name: site}}
        - {name: login, secret: {secretName: login}}
        - {name: scratch, emptyDir: {}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: worker}
spec:
  replicas: 10
  selector:
    matchLabels: {app: worker}
  template:
    metadata:
      labels: {app: worker, load: server}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: trellis.local/demo/web:1
          command: [sh, /site/serve]
          resources:
            requests: {cpu: 10m, memory: 4Mi}
          readinessProbe:
            httpGet: {port: 8080}
            timeoutSeconds: 5
          livenessProbe:
            exec: {command: [test, -e, /scratch/alive]}
            timeoutSeconds: 5
          volumeMounts:
            - {name: site, mountPath: /site}
            - {name: login, mountPath: /login}
            - {name: scratch, mountPath: /scratch}
      volumes:
        - {name: site, configMap: {name: site}}
        - {name: login, secret: {secretName: login}}
        - {name: scratch, emptyDir: {}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: guaranteed}
spec:
  replicas: 1
  selector:
    matchLabels: {app: guaranteed}
  template:
    metadata:
      labels: {app: guaranteed, load: server}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: trellis.local/demo/web:1
          command: [sh, /site/serve]
          resources:
            limits: {cpu: 200m, memory: 32Mi}
          readinessProbe:
            httpGet: {port: 8080}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {port: 8080}
            timeoutSeconds: 5
          volumeMounts:
            - {name: site, mountPath: /site}
            - {name: login, mountPath: /login}
            - {name: scratch, mountPath: /scratch}
      volumes:
        - {name: site, configMap: {name: site}}
        - {name: login, secret: {secretName: login}}
        - {name: scratch, emptyDir: {}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: report}
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers:
            - {name: main, image: "trellis.local/demo/web:1", command: [echo, done]}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: cleanup}
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers:
            - {name: main, image: "trellis.local/demo/web:1", command: [echo, done]}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: sync}
spec:
  schedule: "* * * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers:
            - {name: main, image: "trellis.local/demo/web:1", command: [echo, done]}
