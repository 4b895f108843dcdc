# nginx serves the page and passes /entries to the backend.
apiVersion: v1
kind: ConfigMap
metadata:
  name: frontend
  namespace: guestbook
data:
  default.conf: |
    server {
      listen 80;
      root /usr/share/nginx/html;
      location = /entries {
        proxy_pass http://backend/cgi-bin/entries;
        proxy_connect_timeout 2s;
        client_max_body_size 1k;
      }
    }
  index.html: |
    <!doctype html>
    <meta charset="utf-8">
    <title>Guestbook</title>
    <h1>Guestbook</h1>
    <form><input name="entry" aria-label="Your entry" maxlength="100" required> <button>Sign</button></form>
    <pre></pre>
    <script>
      const form = document.querySelector("form");
      async function show(options) {
        const response = await fetch("entries", options);
        document.querySelector("pre").textContent = await response.text();
      }
      form.onsubmit = (event) => {
        event.preventDefault();
        show({method: "POST", body: form.entry.value});
        form.reset();
      };
      show();
    </script>
---
apiVersion: v1
kind: Service
metadata:
  name: frontend
  namespace: guestbook
spec:
  type: NodePort
  selector: {app: frontend}
  ports:
  - port: 80
    nodePort: 30088
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: frontend
  namespace: guestbook
spec:
  replicas: 2
  selector:
    matchLabels: {app: frontend}
  template:
    metadata:
      labels: {app: frontend}
    spec:
      containers:
      - name: nginx
        image: nginx:1.27
        imagePullPolicy: IfNotPresent
        ports:
        - containerPort: 80
        readinessProbe:
          httpGet: {path: /, port: 80}
          periodSeconds: 1
        resources:
          requests: {cpu: 100m, memory: 32Mi}
        volumeMounts:
        - name: files
          mountPath: /etc/nginx/conf.d/default.conf
          subPath: default.conf
        - name: files
          mountPath: /usr/share/nginx/html/index.html
          subPath: index.html
      volumes:
      - name: files
        configMap:
          name: frontend
