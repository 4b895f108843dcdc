apiVersion: v1
kind: Namespace
metadata: {name: replicated}
---
# The Pods start only if this survives restores and key rotations.
apiVersion: v1
kind: Secret
metadata: {name: login, namespace: replicated}
stringData: {key: value}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: replicated}
provisioner: trellis.dev/local
volumeBindingMode: WaitForFirstConsumer
allowedTopologies:
- matchLabelExpressions: [{key: kubernetes.io/hostname, values: [n1, n2, n3]}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: replicated}
spec:
  replicas: 3
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  selector: {matchLabels: {app: db}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], storageClassName: replicated, resources: {requests: {storage: 16Mi}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: journals, hostPath: {path: /var/log/trellis/journals}}]
      containers:
      - name: writer
        image: trellis.local/test/operations:1
        imagePullPolicy: Never
        command: [/bin/trellis-test-operations, write, data-$(POD), /data, /journals]
        env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: KEY, valueFrom: {secretKeyRef: {name: login, key: key}}}
        volumeMounts: [{name: data, mountPath: /data}, {name: journals, mountPath: /journals}]
---
apiVersion: v1
kind: Namespace
metadata: {name: limited}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: limited}
provisioner: trellis.dev/local
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
parameters: {enforceSize: "true"}
allowedTopologies:
- matchLabelExpressions: [{key: kubernetes.io/hostname, values: [n1, n2, n3]}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: full, namespace: limited}
spec:
  replicas: 1
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  selector: {matchLabels: {app: full}}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], storageClassName: limited, resources: {requests: {storage: 2Mi}}}
  - metadata: {name: wal}
    spec: {accessModes: [ReadWriteOnce], storageClassName: replicated, resources: {requests: {storage: 16Mi}}}
  template:
    metadata: {labels: {app: full}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: journals, hostPath: {path: /var/log/trellis/journals}}]
      containers:
      - name: writer
        image: trellis.local/test/operations:1
        imagePullPolicy: Never
        command: [/bin/trellis-test-operations, write, data-$(POD), /data, /journals, --fill]
        env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        volumeMounts: [{name: data, mountPath: /data}, {name: journals, mountPath: /journals}]
      - name: wal-writer
        image: trellis.local/test/operations:1
        imagePullPolicy: Never
        command: [/bin/trellis-test-operations, write, wal-$(POD), /wal, /journals]
        env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        volumeMounts: [{name: wal, mountPath: /wal}, {name: journals, mountPath: /journals}]
