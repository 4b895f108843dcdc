"""One manifest for every built-in kind, and for a custom resource. Each leaves out what the server should default."""
import base64
import subprocess

LABELS = {"app": "parity"}
SELECTOR = {"matchLabels": LABELS}


def pod_spec(**more):
    container = {
        "name": "main",
        "image": "registry.invalid/main:1",
        "args": ["a", "b"],
        "ports": [{"containerPort": 53}, {"containerPort": 54, "protocol": "UDP"}],
        "env": [{"name": "A", "value": "1"}, {"name": "B", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "resources": {"limits": {"cpu": "500m", "memory": "64Mi"}},
        "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
        "livenessProbe": {"httpGet": {"port": 80}},
        "readinessProbe": {"grpc": {"port": 81}},
        "lifecycle": {"preStop": {"httpGet": {"port": 80}}},
    }
    sources = [{"downwardAPI": {"items": [{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]}}]
    return {
        "containers": [container, {"name": "side", "image": "registry.invalid/side"}],
        "initContainers": [{"name": "init", "image": "registry.invalid/init:1"}],
        "volumes": [
            {"name": "scratch", "emptyDir": {}},
            {"name": "config", "configMap": {"name": "c"}},
            {"name": "secret", "secret": {"secretName": "s"}},
            {"name": "host", "hostPath": {"path": "/tmp"}},
            {"name": "projected", "projected": {"sources": sources}},
        ],
        "nodeSelector": {"disk": "none"},
        "tolerations": [{"key": "k", "operator": "Exists"}],
        "imagePullSecrets": [{"name": "pull"}],
        "topologySpreadConstraints": [
            {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": SELECTOR}
        ],
        "automountServiceAccountToken": False,
        **more,
    }


def template(**more):
    return {"metadata": {"labels": LABELS}, "spec": pod_spec(**more)}


def manifest(api_version, kind, **fields):
    return {"apiVersion": api_version, "kind": kind, **fields}


def definition(group):
    item = {"type": "object", "required": ["name"], "properties": {
        "name": {"type": "string"}, "protocol": {"type": "string", "default": "TCP"}, "port": {"type": "integer"}}}
    strings = {"type": "object", "additionalProperties": {"type": "string"}}
    spec = {"type": "object", "properties": {
        "replicas": {"type": "integer", "default": 1},
        "ports": {"type": "array", "items": item,
                  "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name", "protocol"]},
        "tags": {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"},
        "args": {"type": "array", "items": {"type": "string"}},
        "settings": strings,
        "selector": {**strings, "x-kubernetes-map-type": "atomic"},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}}
    status = {"type": "object", "properties": {"replicas": {"type": "integer"}, "phase": {"type": "string"}}}
    version = {
        "name": "v1", "served": True, "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": status}}},
        "subresources": {
            "status": {}, "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}},
    }
    spec = {"group": group, "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"}, "versions": [version]}
    return manifest("apiextensions.k8s.io/v1", "CustomResourceDefinition", metadata={"name": f"widgets.{group}"}, spec=spec)


CLAIM = {"accessModes": ["ReadWriteOnce"], "storageClassName": "none", "resources": {"requests": {"storage": "1Gi"}}}
JOB = {"suspend": True, "template": template(restartPolicy="Never")}
RBAC = "rbac.authorization.k8s.io/v1"
RULES = [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]
BINDING = {
    "roleRef": {"kind": "ClusterRole", "name": "view"},
    "subjects": [{"kind": "User", "name": "u"}, {"kind": "ServiceAccount", "name": "s", "namespace": "default"}],
}
BACKEND = {"service": {"name": "s", "port": {"number": 80}}}
REFERENCE = {"kind": "Pod", "namespace": "parity", "name": "p"}

ADMISSION = "admissionregistration.k8s.io/v1"
# Nothing matches these rules, so no webhook is ever called.
MATCHED = [{"operations": ["CREATE"], "apiGroups": ["none.example"], "apiVersions": ["v1"], "resources": ["nothings"]}]
WEBHOOKS = [{
    "name": "a.parity.example", "sideEffects": "None", "admissionReviewVersions": ["v1"], "rules": MATCHED,
    "clientConfig": {"service": {"namespace": "parity", "name": "none"}}}]
DEVICES = {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "c"}}]}}
SIGNING_REQUEST = subprocess.run(
    "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout /dev/null -subj /CN=parity".split(),
    check=True, capture_output=True).stdout
# kube-apiserver has these at v1 only from 1.36 on.
NOT_IN_REFERENCE = {(ADMISSION, "MutatingAdmissionPolicy"), (ADMISSION, "MutatingAdmissionPolicyBinding")}

WIDGET = manifest("parity.example/v1", "Widget", spec={
    "ports": [{"name": "a", "port": 1}], "tags": ["a"], "args": ["a"], "settings": {"a": "1"}, "selector": {"a": "1"},
    "free": {"a": {"b": [1]}}})

OBJECTS = [
    manifest("v1", "ConfigMap", data={"a": "1"}, binaryData={"b": "AA=="}),
    manifest("v1", "Endpoints", subsets=[{"addresses": [{"ip": "10.1.0.1"}], "ports": [{"port": 80}]}]),
    manifest("v1", "Event", involvedObject=REFERENCE, reason="Test", message="m", type="Normal"),
    manifest("v1", "LimitRange", spec={"limits": [{"type": "Container", "max": {"ephemeral-storage": "1Gi"}}]}),
    manifest("v1", "Namespace"),
    manifest("v1", "Node", spec={"providerID": "parity://node"}),
    manifest("v1", "PersistentVolume", spec={
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/tmp"}}),
    manifest("v1", "PersistentVolumeClaim", spec=CLAIM),
    manifest("v1", "Pod", spec=pod_spec()),
    manifest("v1", "PodTemplate", template=template()),
    manifest("v1", "ReplicationController", spec={"template": template()}),
    manifest("v1", "ResourceQuota", spec={"hard": {"services.loadbalancers": "10"}}),
    manifest("v1", "Secret", data={"a": "MQ=="}, stringData={"b": "2"}),
    manifest("v1", "Service", spec={"type": "NodePort", "selector": LABELS, "ports": [
        {"name": "a", "port": 53}, {"name": "b", "port": 54, "protocol": "UDP", "targetPort": "dns"}]}),
    manifest("v1", "ServiceAccount", secrets=[{"name": "s"}], imagePullSecrets=[{"name": "p"}]),
    definition("other.example"),
    manifest("apps/v1", "ControllerRevision", revision=1, data={"spec": {"a": 1}}),
    manifest("apps/v1", "DaemonSet", spec={"selector": SELECTOR, "template": template()}),
    manifest("apps/v1", "Deployment", spec={"selector": SELECTOR, "template": template()}),
    manifest("apps/v1", "ReplicaSet", spec={"selector": SELECTOR, "template": template()}),
    manifest("apps/v1", "StatefulSet", spec={
        "selector": SELECTOR, "template": template(), "volumeClaimTemplates": [{"metadata": {"name": "d"}, "spec": CLAIM}]}),
    manifest("autoscaling/v2", "HorizontalPodAutoscaler", spec={
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "none"}, "maxReplicas": 2,
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 60}}}),
    manifest("batch/v1", "CronJob", spec={"schedule": "0 0 1 1 *", "jobTemplate": {"spec": JOB}}),
    manifest("batch/v1", "Job", spec=JOB),
    manifest("coordination.k8s.io/v1", "Lease", spec={"holderIdentity": "h", "leaseDurationSeconds": 10}),
    manifest("discovery.k8s.io/v1", "EndpointSlice", addressType="IPv4", endpoints=[{"addresses": ["10.1.0.1"]}],
             ports=[{"port": 80}]),
    manifest("events.k8s.io/v1", "Event", regarding=REFERENCE, reason="Test", note="m", type="Normal", action="Test",
             eventTime="2020-01-01T00:00:00.000000Z", reportingController="parity.example/c", reportingInstance="i"),
    manifest("networking.k8s.io/v1", "Ingress", spec={"defaultBackend": BACKEND, "rules": [
        {"host": "a.example", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": BACKEND}]}}]}),
    manifest("networking.k8s.io/v1", "IngressClass", spec={
        "controller": "parity.example/c", "parameters": {"kind": "K", "name": "n"}}),
    manifest("networking.k8s.io/v1", "NetworkPolicy", spec={
        "podSelector": SELECTOR, "egress": [{"ports": [{"port": 80}], "to": [{"namespaceSelector": {}}]}]}),
    manifest("policy/v1", "PodDisruptionBudget", spec={"minAvailable": 1, "selector": SELECTOR}),
    manifest(RBAC, "ClusterRole", rules=RULES),
    manifest(RBAC, "ClusterRoleBinding", **BINDING),
    manifest(RBAC, "Role", rules=RULES),
    manifest(RBAC, "RoleBinding", **BINDING),
    manifest("scheduling.k8s.io/v1", "PriorityClass", value=7),
    manifest("storage.k8s.io/v1", "StorageClass", provisioner="parity.example/none", parameters={"a": "1"}),
    manifest(ADMISSION, "MutatingWebhookConfiguration", webhooks=WEBHOOKS),
    manifest(ADMISSION, "ValidatingWebhookConfiguration", webhooks=WEBHOOKS),
    manifest(ADMISSION, "ValidatingAdmissionPolicy", spec={
        "matchConstraints": {"resourceRules": MATCHED}, "validations": [{"expression": "true"}]}),
    manifest(ADMISSION, "ValidatingAdmissionPolicyBinding", spec={
        "policyName": "none", "validationActions": ["Deny"], "matchResources": {"resourceRules": MATCHED},
        "paramRef": {"name": "p", "parameterNotFoundAction": "Allow"}}),
    manifest("apiregistration.k8s.io/v1", "APIService", spec={
        "group": "a.example", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}),
    manifest("certificates.k8s.io/v1", "CertificateSigningRequest", spec={
        "request": base64.b64encode(SIGNING_REQUEST).decode(), "signerName": "parity.example/s", "usages": ["client auth"]}),
    manifest("flowcontrol.apiserver.k8s.io/v1", "FlowSchema", spec={"priorityLevelConfiguration": {"name": "none"}, "rules": [{
        "subjects": [{"kind": "User", "user": {"name": "none"}}],
        "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/none"]}]}]}),
    manifest("flowcontrol.apiserver.k8s.io/v1", "PriorityLevelConfiguration", spec={
        "type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": {}}}}),
    manifest("networking.k8s.io/v1", "IPAddress", spec={"parentRef": {"group": "a.example", "resource": "r", "name": "n"}}),
    manifest("networking.k8s.io/v1", "ServiceCIDR", spec={"cidrs": ["10.200.0.0/24"]}),
    manifest("node.k8s.io/v1", "RuntimeClass", handler="runc", overhead={"podFixed": {"cpu": "10m"}},
             scheduling={"tolerations": [{"key": "k", "operator": "Exists"}]}),
    manifest("resource.k8s.io/v1", "DeviceClass", spec={"selectors": [{"cel": {"expression": "false"}}]}),
    manifest("resource.k8s.io/v1", "ResourceClaim", spec=DEVICES),
    manifest("resource.k8s.io/v1", "ResourceClaimTemplate", spec={"spec": DEVICES}),
    manifest("resource.k8s.io/v1", "ResourceSlice", spec={
        "driver": "d.example", "nodeName": "none", "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1},
        "devices": [{"name": "d"}]}),
    manifest("storage.k8s.io/v1", "CSIDriver", spec={"tokenRequests": [{"audience": "a"}]}),
    manifest("storage.k8s.io/v1", "CSINode", spec={"drivers": [{"name": "d.example", "nodeID": "n", "topologyKeys": ["k"]}]}),
    manifest("storage.k8s.io/v1", "CSIStorageCapacity", storageClassName="none", capacity="1Gi"),
    manifest("storage.k8s.io/v1", "VolumeAttachment", spec={
        "attacher": "d.example", "nodeName": "none", "source": {"persistentVolumeName": "none"}}),
    manifest("storage.k8s.io/v1", "VolumeAttributesClass", driverName="d.example", parameters={"a": "1"}),
    WIDGET,
]
