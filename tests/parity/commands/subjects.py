"""The objects that the commands work on, and the valid values of their fields."""
from dataclasses import dataclass, field

from .documents import Document, Json, Path

NAME = "app"


@dataclass(frozen=True)
class Subject:
    api_version: str
    kind: str
    body: Document
    # The values that each optional field may have.
    values: dict[Path, list[Json]]
    # The items that each list may have. An item's first field identifies it.
    items: dict[Path, list[Json]] = field(default_factory=dict)
    # Values for the status subresource. Only a status that no controller writes can be compared.
    status: dict[Path, list[Json]] = field(default_factory=dict)
    has_scale: bool = False
    has_pod_template: bool = False

    @property
    def resource(self) -> str:
        return self.kind.lower()

    def manifest(self, name: str = NAME) -> Document:
        metadata = {"name": name, "labels": {"tier": "web" if name == NAME else "db"}}
        return {"apiVersion": self.api_version, "kind": self.kind, "metadata": metadata, **self.body}

    def collection(self, namespace: str) -> str:
        plural = self.resource.removesuffix("y") + ("ies" if self.kind.endswith("y") else "s")
        root = "apis" if "/" in self.api_version else "api"
        return f"/{root}/{self.api_version}/namespaces/{namespace}/{plural}"


def below(prefix: Path, choices: dict[Path, list[Json]]) -> dict[Path, list[Json]]:
    return {f"{prefix}/{path}": values for path, values in choices.items()}


def containers(*names: str) -> list[Json]:
    return [{"name": name, "image": f"{name}:{tag}"} for name in names for tag in [1, 2]]


METADATA: dict[Path, list[Json]] = {
    "metadata/labels/tier": ["web", "cache"],
    "metadata/labels/team": ["a", ""],
    "metadata/annotations/note": ["first", "0123", "a<b & é\n"],
    "metadata/finalizers": [["a.example/x"], ["a.example/y", "a.example/x"], ["a.example/z"]],
}
POD: Document = {
    "containers": [{"name": "main", "image": "main:1", "env": [{"name": "A", "value": "1"}]}],
    "initContainers": [{"name": "migrate", "image": "migrate:1"}],
    "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
}
POD_VALUES: dict[Path, list[Json]] = {
    "containers/=main/args": [["a"], ["b", "a"]],
    "containers/=main/resources/limits/memory": ["1Gi", "1024Mi", "0.5Gi"],
    "containers/=main/resources/requests/cpu": ["100m", 0.5, 1],
    "containers/=main/readinessProbe": [{"tcpSocket": {"port": 80}}, {"httpGet": {"port": "http"}}],
    "containers/=main/securityContext/runAsUser": [0, 1000],
    "nodeSelector/disk": ["ssd", "true"],
    "automountServiceAccountToken": [True, False],
    "terminationGracePeriodSeconds": [0, 60],
}
POD_ITEMS: dict[Path, list[Json]] = {
    "initContainers": containers("migrate", "seed", "wait"),
    "containers/=main/env": [
        {"name": "A", "value": "2"},
        {"name": "A", "valueFrom": {"secretKeyRef": {"name": "db", "key": "pw"}}},
        {"name": "B", "value": "$(A)"},
        {"name": "C", "value": ""},
        {"name": "D", "value": "4"},
    ],
    "containers/=main/ports": [{"containerPort": 80, "name": "http"}, {"containerPort": 81}, {"containerPort": 82}],
    "volumes": [
        {"name": "data", "emptyDir": {}},
        {"name": "data", "persistentVolumeClaim": {"claimName": "other"}},
        {"name": "conf", "configMap": {"name": "conf"}},
        {"name": "conf", "secret": {"secretName": "conf"}},
        {"name": "tmp", "emptyDir": {"medium": "Memory"}},
    ],
    "imagePullSecrets": [{"name": "a"}, {"name": "b"}, {"name": "c"}],
    "tolerations": [{"key": "a", "operator": "Exists"}, {"key": "b", "value": "1"}],
}
FROM_WEB = {"from": [{"podSelector": {"matchLabels": {"tier": "web"}}}], "ports": [{"port": 80}]}
JOB_POD = "spec/jobTemplate/spec/template/spec"

SUBJECTS = [
    Subject("v1", "Secret", {"stringData": {"user": "app", "pw": "old"}}, {
        "stringData/pw": ["new", "1234", ""],
        "stringData/token": ["t"],
        "data/key": ["YQ==", "Yg=="],
        "data/pw": ["ZGF0YQ=="],
    }),
    Subject("v1", "ConfigMap", {"data": {"a": "1", "b": "2"}}, {
        "data/a": ["one", "no", ""],
        "data/c": ["3", "line\n  indented\n"],
        "binaryData/bytes": ["/w==", "AA=="],
    }),
    Subject(
        "apps/v1", "Deployment",
        # Paused, so that Trellis' controllers have little to do.
        {"spec": {"paused": True, "replicas": 0, "selector": {"matchLabels": {"app": NAME}},
                  "template": {"metadata": {"labels": {"app": NAME}}, "spec": POD}}},
        {
            "spec/replicas": [0, 1, 2],
            "spec/strategy": [{"type": "Recreate"}, {"rollingUpdate": {"maxSurge": 2, "maxUnavailable": "10%"}}],
            "spec/template/metadata/annotations/checksum": ["1", "2"],
            **below("spec/template/spec", POD_VALUES),
        },
        {"spec/template/spec/containers": containers("proxy", "logs"), **below("spec/template/spec", POD_ITEMS)},
        has_scale=True, has_pod_template=True,
    ),
    Subject(
        "batch/v1", "CronJob",
        {"spec": {"suspend": True, "schedule": "0 0 29 2 *",
                  "jobTemplate": {"spec": {"template": {"spec": {**POD, "restartPolicy": "Never"}}}}}},
        {"spec/successfulJobsHistoryLimit": [0, 5], **below(JOB_POD, POD_VALUES)},
        below(JOB_POD, POD_ITEMS),
        has_pod_template=True,
    ),
    Subject(
        "v1", "Service", {"spec": {"selector": {"app": NAME}, "ports": [{"port": 80, "name": "http"}]}},
        {"spec/selector/tier": ["web", "db"], "spec/sessionAffinity": ["None", "ClientIP"]},
        {"spec/ports": [
            {"port": 80, "name": "http", "targetPort": "web"},
            {"port": 443, "name": "https", "targetPort": 8443},
            {"port": 53, "name": "dns", "protocol": "UDP"},
        ]},
    ),
    Subject(
        "networking.k8s.io/v1", "NetworkPolicy",
        {"spec": {"podSelector": {"matchLabels": {"app": NAME}}, "ingress": [FROM_WEB]}},
        {"spec/podSelector/matchLabels/tier": ["db"], "spec/policyTypes": [["Ingress"], ["Ingress", "Egress"]]},
        {"spec/ingress": [FROM_WEB, {"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}, {"ports": [{"port": "http"}]}]},
    ),
    Subject(
        "commands.example/v1", "Gadget",
        {"spec": {"replicas": 1, "parts": [{"name": "a", "size": 1}], "free": {"a": {"b": 1}}}},
        {"spec/replicas": [0, 2], "spec/mode": ["fast", "slow"], "spec/free/a/c": [1.5, "x", [1, 2]]},
        {
            "spec/parts": [{"name": "a", "size": 2}, {"name": "b"}, {"name": "c", "size": 3}],
            "spec/steps": [{"name": "one"}, {"name": "two", "size": 2}],
        },
        status={"status/phase": ["Ready", "Failed"], "status/replicas": [0, 1]},
        has_scale=True,
    ),
]

STRING = {"type": "string"}
INTEGER = {"type": "integer"}
PART = {"type": "object", "required": ["name"], "properties": {"name": STRING, "size": INTEGER}}
GADGET_SCHEMA = {"type": "object", "properties": {
    "spec": {"type": "object", "properties": {
        "replicas": INTEGER,
        "mode": {**STRING, "default": "slow"},
        "parts": {
            "type": "array", "items": PART, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
        },
        "steps": {"type": "array", "items": PART},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
    }},
    "status": {"type": "object", "properties": {"phase": STRING, "replicas": INTEGER}},
}}
GADGET_DEFINITION: Document = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "gadgets.commands.example"},
    "spec": {
        "group": "commands.example",
        "scope": "Namespaced",
        "names": {"kind": "Gadget", "plural": "gadgets"},
        "versions": [{
            "name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": GADGET_SCHEMA},
            "subresources": {
                "status": {},
                "scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"},
            },
        }],
    },
}
