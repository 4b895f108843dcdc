# Debian's WordPress, unmodified, under Apache. It uses the database behind the Service db.
apiVersion: v1
kind: ConfigMap
metadata: {name: wordpress}
data:
  config-default.php: |
    <?php
    define('DB_HOST', 'db');
    define('DB_NAME', 'wordpress');
    define('DB_USER', 'root');
    define('DB_PASSWORD', 'only-for-this-test');
    define('DISABLE_WP_CRON', true);
    define('WP_HTTP_BLOCK_EXTERNAL', true);
  apache2.conf: |
    LoadModule mpm_prefork_module /usr/lib/apache2/modules/mod_mpm_prefork.so
    LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
    LoadModule dir_module /usr/lib/apache2/modules/mod_dir.so
    LoadModule php_module /usr/lib/apache2/modules/libphp8.2.so
    ServerName wordpress
    Listen 8080
    PidFile /tmp/apache2.pid
    DefaultRuntimeDir /tmp
    ErrorLog /dev/stderr
    DocumentRoot /usr/share/wordpress
    DirectoryIndex index.php
    <FilesMatch "\.php$">
      SetHandler application/x-httpd-php
    </FilesMatch>
---
apiVersion: v1
kind: Service
metadata: {name: wordpress}
spec:
  type: NodePort
  selector: {app: wordpress}
  ports: [{name: http, port: 80, targetPort: 8080, nodePort: 30080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: wordpress}
spec:
  replicas: 2
  selector: {matchLabels: {app: wordpress}}
  template:
    metadata: {labels: {app: wordpress}}
    spec:
      terminationGracePeriodSeconds: 2
      securityContext: {runAsUser: 999, runAsGroup: 999}
      containers:
      - name: wordpress
        image: wordpress:6.1
        imagePullPolicy: IfNotPresent
        command: [apache2, -DFOREGROUND, -f, /etc/wordpress/apache2.conf]
        resources: {requests: {cpu: 100m}}
        readinessProbe: {httpGet: {path: /readme.html, port: 8080}, periodSeconds: 1, timeoutSeconds: 3}
        volumeMounts: [{name: config, mountPath: /etc/wordpress}]
      volumes: [{name: config, configMap: {name: wordpress}}]
