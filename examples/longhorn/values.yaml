# Values for Longhorn's Helm chart; see docs/storage/shared-storage.md.
#
#   helm install longhorn longhorn/longhorn -n longhorn-system --create-namespace -f examples/longhorn/values.yaml
csi:
  # Longhorn otherwise looks for a kubelet process to find this directory.
  kubeletRootDir: /var/lib/kubelet
persistence:
  # Claims without a class keep using Trellis' local volumes.
  defaultClass: false
defaultSettings:
  # Moves the volumes of Pods without trellis.dev/fence-after, once their toleration of a lost node ends.
  nodeDownPodDeletionPolicy: delete-both-statefulset-and-deployment-pod
  # A node that shuts down stops Pods of this class last, so the others keep their volumes while they terminate.
  priorityClass: system-node-critical
longhornManager:
  priorityClass: system-node-critical
