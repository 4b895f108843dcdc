//! The workloads of a history, and their manifests.

use serde_json::{Value, json};
use trellis_model::merge;
use trellis_model::node_loss::FENCE_AFTER;

use super::disk;
use super::history::{FENCE, History};

/// Those from `Replicated` on have Pods on several nodes. The others have one, which starts on n0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum App {
    Single,
    Recreate,
    /// It has a required affinity to the history's `Single`, or else to its `Recreate`.
    Companion,
    /// It has a high priority, and needs most of a node.
    Important,
    Pinned,
    LocalVolume,
    HostData,
    Stateful,
    Fenced,
    Job,
    /// A Deployment with rolling updates.
    Rolling,
    /// `Recreate`, with a host port.
    HostPort,
    /// `Recreate`, with a local volume.
    LocalDatabase,
    /// `Recreate`, with a CSI volume whose detach fences.
    NetworkDatabase,
    /// A StatefulSet with such a volume.
    NetworkSet,
    /// One replica that stores what it acknowledges in an `emptyDir`. The others use theirs for temporary files.
    Notes,
    /// One replica with a `ReadWriteOnce` claim on an NFS server.
    NfsDatabase,
    Replicated,
    Quorum,
    /// It fills every node but n0.
    Filler,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behavior {
    #[default]
    Works,
    Crashes,
    /// It runs, and never passes its readiness probe.
    Hangs,
}

#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Traits {
    /// Without a readiness probe, a Pod is Ready before it serves.
    pub lacks_probe: bool,
    /// On any node but n0.
    pub elsewhere: Behavior,
    /// The `maxUnavailable` of its disruption budget.
    pub budget: Option<u32>,
}

impl App {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(crate) fn is_recreated(self) -> bool {
        matches!(self, Self::Recreate | Self::HostPort | Self::LocalDatabase | Self::NetworkDatabase)
    }

    /// Whether a second process of it does harm, and no detach prevents that.
    pub(crate) fn is_singleton(self) -> bool {
        matches!(self, Self::Recreate | Self::HostPort | Self::LocalDatabase | Self::NfsDatabase)
    }

    fn has_claim(self) -> bool {
        self.has_local_volume() || self.has_network_disk() || self == Self::NfsDatabase
    }

    pub(crate) fn has_local_volume(self) -> bool {
        matches!(self, Self::LocalVolume | Self::LocalDatabase)
    }

    pub(crate) fn has_network_disk(self) -> bool {
        matches!(self, Self::NetworkDatabase | Self::NetworkSet)
    }

    /// In the order in which they are applied.
    pub(crate) fn manifests(self, history: &History) -> Vec<Value> {
        let (name, traits) = (self.name(), history.traits(self));
        let object = |version: &str, kind: &str, spec: Value| {
            let metadata = json!({"namespace": (kind != "PersistentVolume").then_some("default"), "name": name});
            json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
        };
        let selector = json!({"matchLabels": {"app": name}});
        let mut all = vec![object("v1", "Service", json!({"clusterIP": "None", "selector": {"app": name}}))];
        if let Some(most) = traits.budget {
            let budget = json!({"maxUnavailable": most, "selector": selector});
            all.push(object("policy/v1", "PodDisruptionBudget", budget));
        }
        if self == Self::Important {
            all.push(json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
                "metadata": {"name": name}, "value": 1000}));
        }
        if self.has_claim() {
            let (modes, size) = (["ReadWriteOnce"], json!({"storage": "1Gi"}));
            let on_n0 = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n0"]});
            let mut volume = json!({"accessModes": modes, "capacity": size});
            if self.has_network_disk() {
                volume["csi"] = disk::source();
                all.extend(disk::driver(history.nodes));
            } else if self == Self::NfsDatabase {
                volume["nfs"] = json!({"server": "nas", "path": "/db"});
            } else {
                volume["local"] = json!({"path": "/srv"});
                volume["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [on_n0]}]}});
            }
            volume["claimRef"] = json!({"namespace": "default", "name": name});
            let claim = json!({"accessModes": modes, "storageClassName": "", "resources": {"requests": size}});
            all.extend([object("v1", "PersistentVolumeClaim", claim), object("v1", "PersistentVolume", volume)]);
        }
        let mut spec = json!({"selector": selector,
            "template": {"metadata": {"labels": {"app": name}}, "spec": self.pod_spec(history)}});
        let (kind, patch) = self.workload(history);
        merge::rfc7386(&mut spec, &patch);
        all.push(object(if kind == "Job" { "batch/v1" } else { "apps/v1" }, kind, spec));
        all
    }

    fn pod_spec(self, history: &History) -> Value {
        let path = if self == Self::Notes && !history.is_disguised { "/data" } else { "/tmp" };
        let mut container = json!({"name": "c", "image": "v1", "volumeMounts": [{"name": "v", "mountPath": path}]});
        if !history.traits(self).lacks_probe {
            container["readinessProbe"] = json!({"tcpSocket": {"port": 80}});
        }
        if matches!(self, Self::Important | Self::Filler) {
            container["resources"] = json!({"requests": {"cpu": "3"}});
        }
        if self == Self::HostPort {
            container["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
        }
        let volume = match self {
            _ if self.has_claim() => {
                json!({"name": "v", "persistentVolumeClaim": {"claimName": self.name()}})
            }
            Self::HostData => json!({"name": "v", "hostPath": {"path": "/srv"}}),
            _ => json!({"name": "v", "emptyDir": {}}),
        };
        json!({"automountServiceAccountToken": false, "containers": [container], "volumes": [volume]})
    }

    /// The kind, and a patch of its spec.
    fn workload(self, history: &History) -> (&'static str, Value) {
        let pod = |spec: Value| json!({"template": {"spec": spec}});
        match self {
            Self::Single | Self::LocalVolume | Self::HostData | Self::Notes | Self::NfsDatabase => {
                ("ReplicaSet", json!({}))
            }
            Self::Replicated => ("ReplicaSet", json!({"replicas": history.nodes.min(3)})),
            Self::Filler => ("ReplicaSet", json!({"replicas": history.nodes - 1})),
            Self::Rolling => ("Deployment", json!({})),
            Self::Recreate if history.is_disguised => ("Deployment", json!({})),
            Self::Recreate | Self::HostPort | Self::LocalDatabase | Self::NetworkDatabase => {
                ("Deployment", json!({"strategy": {"type": "Recreate"}}))
            }
            Self::Important => ("ReplicaSet", pod(json!({"priorityClassName": self.name()}))),
            Self::Pinned => ("ReplicaSet", pod(json!({"nodeSelector": {"kubernetes.io/hostname": "n0"}}))),
            Self::Companion => {
                let partner = json!({"matchLabels": {"app": history.partner().name()}});
                let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": partner});
                let affinity = json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
                ("ReplicaSet", pod(json!({"affinity": affinity})))
            }
            Self::Stateful | Self::NetworkSet => ("StatefulSet", json!({})),
            Self::Quorum => ("StatefulSet", json!({"replicas": 2, "podManagementPolicy": "Parallel"})),
            Self::Fenced => {
                let annotations = json!({FENCE_AFTER: format!("{FENCE:?}")});
                ("StatefulSet", json!({"template": {"metadata": {"annotations": annotations}}}))
            }
            Self::Job => {
                let mut spec = json!({"selector": null, "podReplacementPolicy": "Failed", "backoffLimit": 99});
                spec["template"] = json!({"spec": {"restartPolicy": "OnFailure"}});
                ("Job", spec)
            }
        }
    }
}
