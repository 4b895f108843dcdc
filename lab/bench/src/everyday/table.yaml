# The commands of the group `everyday`, as Bash with the functions of step.sh.
#
# `setup` runs once on each cluster, and that of a sequence once for each of its sizes. In a round, each side runs all of a
# sequence's rows, which leave the cluster as they found it. Only `run` is timed. `{}` in a name is the size's label.
setup: |
  kubectl apply -f - <<END
  {apiVersion: v1, kind: Pod, metadata: {name: files}, spec: $(pod_spec Always 'exec httpd -f -p 8080 -h /data')}
  END
  kubectl apply -f - <<END
  apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: widgets.example.com}
  spec:
    group: example.com
    scope: Namespaced
    names: {kind: Widget, plural: widgets}
    versions:
      - name: v1
        served: true
        storage: true
        schema: {openAPIV3Schema: {type: object, properties: {spec: {type: object, properties: {key: {type: string}}}}}}
  END
  kubectl wait --for=condition=Ready pod/files --timeout=120s
  eventually kubectl get widgets

sequences:
  - name: objects
    sizes: [{count: 1, label: 1 ConfigMap, rounds: 9}, {count: 1000, label: "1,000 ConfigMaps", rounds: 3}]
    setup: |
      objects v1 ConfigMap data first >first.yaml
      objects v1 ConfigMap data second >second.yaml
    rows:
      - name: apply, {}, new
        run: client apply -f first.yaml
        then: "kubectl get configmaps -o yaml >found; expect $N grep ' key: first$' found"
      - name: apply --server-side, {}, changed
        run: client apply --server-side --force-conflicts -f second.yaml
        then: "kubectl get configmaps -o yaml >found; expect $N grep ' key: second$' found"
      - name: get, {}
        run: client get configmaps -l set=everyday
        then: expect $N grep ^item out
      - name: get -o yaml, {}
        run: client get configmaps -l set=everyday -o yaml
        then: "expect $N grep ' key: second$' out"
      - name: describe, {}
        run: client describe configmaps -l set=everyday
        then: expect $N grep '^Name:.*item' out
      - name: label, {}
        run: client label configmaps -l set=everyday tier=web
        then: expect $N kubectl get configmaps -l tier=web -o name
      - name: patch, {}
        run: client patch -f second.yaml --type merge -p '{"data":{"key":"third"}}'
        then: "kubectl get configmaps -o yaml >found; expect $N grep ' key: third$' found"
      # When kubectl waits, it confirms only five deletions a second.
      - name: delete, {}
        run: client delete configmaps -l set=everyday --wait=false
        then: expect 0 kubectl get configmaps -l set=everyday -o name

  # For each object that it changes, kubectl's own apply spends 50 ms or more on the OpenAPI document.
  - name: changed-objects
    sizes: [{count: 20, label: 20 ConfigMaps, rounds: 3}]
    setup: |
      objects v1 ConfigMap data first >first.yaml
      objects v1 ConfigMap data second >second.yaml
    rows:
      - name: apply, {}, new
        run: client apply -f first.yaml
        then: expect $N kubectl get configmaps -l set=everyday -o name
      - name: apply, {}, changed
        run: client apply -f second.yaml
        then: "kubectl get configmaps -o yaml >found; expect $N grep ' key: second$' found"
      - name: delete and wait, {}
        run: client delete -f second.yaml
        then: expect 0 kubectl get configmaps -l set=everyday -o name

  - name: custom-resources
    sizes: [{count: 1000, label: "1,000 custom resources", rounds: 3}]
    setup: objects example.com/v1 Widget spec first >first.yaml
    rows:
      - name: apply, {}
        run: client apply -f first.yaml
        then: expect $N kubectl get widgets -o name
      - name: get -o yaml, {}
        run: client get widgets -o yaml
        then: "expect $N grep ' key: first$' out"
      - name: label, {}
        run: client label widgets --all tier=web
        then: expect $N kubectl get widgets -l tier=web -o name
      - name: delete, {}
        run: client delete widgets --all --wait=false
        then: expect 0 kubectl get widgets -o name

  # The larger log stays below the size at which a node rotates it.
  - name: logs
    sizes: [{count: 10, label: 10 lines, rounds: 9}, {count: 50000, label: "50,000 lines", rounds: 9}]
    setup: |
      text=$(printf '%090d' 0)
      seq "$N" | sed "s/^/$text/" >lines
      kubectl apply -f - <<END
      {apiVersion: v1, kind: Pod, metadata: {name: log$N}, spec: $(pod_spec Never "busybox seq $N | busybox sed s/^/$text/")}
      END
      kubectl wait --for=jsonpath='{.status.phase}'=Succeeded "pod/log$N" --timeout=120s
    rows:
      - name: logs, {}
        run: client logs log$N
        then: cmp out lines

  - name: exec
    sizes: [{count: 1024, label: 1 KiB, rounds: 9}, {count: 314572800, label: 300 MiB, rounds: 3}]
    setup: provide_blob
    rows:
      # Without `exit`, the shell would replace itself with cat and close its output, and Kubernetes would cut off the input.
      - name: exec, {} in
        run: client exec -i files -- sh -c 'cat >/data/copy; exit' <blob$N
        then: inside 'busybox md5sum <copy && busybox rm copy' | cmp - blob$N.md5
      - name: exec, {} out
        run: client exec files -- cat /data/blob$N
        then: cmp out blob$N

  - name: cp
    sizes: [{count: 1024, label: 1 KiB, rounds: 9}, {count: 314572800, label: 300 MiB, rounds: 3}]
    setup: provide_blob
    rows:
      - name: cp, {} in
        run: client cp blob$N files:/data/copy
        then: inside 'busybox md5sum <copy && busybox rm copy' | cmp - blob$N.md5
      - name: cp, {} out
        run: client cp files:/data/blob$N copy
        then: cmp copy blob$N; rm copy

  - name: cp-files
    sizes: [{count: 5000, label: "5,000 files of 1 KiB", rounds: 3}]
    setup: provide_tree
    rows:
      - name: cp, {} in
        run: client cp tree$N files:/data/copies
        then: inside 'cat copies/* | busybox md5sum && busybox rm -r copies' | cmp - tree$N.md5
      - name: cp, {} out
        run: client cp files:/data/tree$N copies
        then: diff -r copies tree$N; rm -r copies

  - name: port-forward-connections
    sizes: [{count: 200, label: 200 connections in turn, rounds: 9}]
    setup: inside 'echo hello >page'
    rows:
      # The server closes each connection after one response.
      - name: port-forward, {}
        run: download "page?[1-$N]"
        then: expect $N grep -x hello out

  - name: port-forward-download
    sizes: [{count: 314572800, label: 300 MiB, rounds: 3}]
    setup: provide_blob
    rows:
      - name: port-forward, a download of {}
        run: download blob$N
        then: cmp out blob$N

  - name: rollouts
    sizes: [{count: 1, label: 1 replica, rounds: 3}, {count: 20, label: 20 replicas, rounds: 3}]
    setup: |
      cat >deployment.yaml <<END
      {apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {replicas: $N, selector: {matchLabels: {app: web}},
        template: {metadata: {labels: {app: web}}, spec: $(pod_spec Always 'trap exit TERM; sleep 3600 & wait')}}}
      END
    rows:
      - name: apply and rollout status, {}
        run: client apply -f deployment.yaml; client rollout status deployment/web
        then: expect $N kubectl get pods -l app=web --field-selector status.phase=Running -o name
      - name: rollout restart and status, {}
        run: client rollout restart deployment/web; client rollout status deployment/web
        then: |
          eventually expect $N kubectl get pods -l app=web -o name
          kubectl get pods -l app=web -o yaml >found
          expect $N grep ' kubectl.kubernetes.io/restartedAt:' found
      - name: delete --cascade=foreground, {}
        run: client delete deployment/web --cascade=foreground
        then: expect 0 kubectl get pods -l app=web -o name

  - name: jobs
    sizes: [{count: 1, label: 1 Pod, rounds: 3}, {count: 20, label: "20 Pods, 10 at a time", rounds: 3}]
    setup: |
      cat >job.yaml <<END
      {apiVersion: batch/v1, kind: Job, metadata: {name: work},
        spec: {completions: $N, parallelism: 10, template: {spec: $(pod_spec Never 'echo done')}}}
      END
    rows:
      - name: apply and wait, a Job of {}
        run: client apply -f job.yaml; client wait --for=condition=Complete job/work --timeout=200s
        then: |
          expect $N kubectl get pods -l job-name=work --field-selector status.phase=Succeeded -o name
          kubectl delete job/work --cascade=foreground

  - name: helm
    program: helm
    sizes: [{count: 200, label: 200 objects, rounds: 3}]
    setup: |
      mkdir -p chart/templates
      echo '{apiVersion: v2, name: everyday, version: 1.0.0}' >chart/Chart.yaml
      N=$((N / 2)) objects v1 ConfigMap data '"{{ .Values.key }}"' >chart/templates/configmaps.yaml
      N=$((N / 2)) objects v1 Secret stringData '"{{ .Values.key }}"' >chart/templates/secrets.yaml
    rows:
      - name: helm install, {}
        run: client install everyday ./chart --set key=first
        then: expect $N kubectl get configmaps,secrets -l set=everyday -o name
      - name: helm upgrade, {}
        run: client upgrade everyday ./chart --set key=second
        then: |
          kubectl get configmaps,secrets -l set=everyday -o yaml >found
          expect $N grep -E " key: (second|$(printf second | base64))$" found
      - name: helm uninstall, {}
        run: client uninstall everyday
        then: expect 0 kubectl get configmaps,secrets -l set=everyday -o name
