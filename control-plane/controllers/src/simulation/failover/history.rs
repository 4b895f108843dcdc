//! A seeded history: a cluster, its workloads, and the faults that hit it.

use std::ops::Range;
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};
use trellis_model::merge;
use trellis_model::node_loss::FENCE_AFTER;

/// The longest that a shutdown waits for replacements.
pub(super) const SHUTDOWN_WAIT: Duration = Duration::from_secs(20);
pub(super) const FENCE: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    PowerCut,
    Reboot,
    Drain,
    Partition,
    Silence,
    FailedDisk,
    LeaderChange,
}

#[derive(Debug)]
pub(super) struct Incident {
    pub fault: Fault,
    pub node: usize,
    pub during: Range<Duration>,
}

/// `Replicated` and `Quorum` have up to three Pods. The others have one, which starts on n0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum App {
    Single,
    Recreate,
    Pinned,
    LocalVolume,
    HostData,
    Stateful,
    Fenced,
    Job,
    Replicated,
    Quorum,
}

#[derive(Debug)]
pub(super) struct History {
    pub nodes: usize,
    pub apps: Vec<App>,
    /// A site's power cut is one fault with an incident on each node.
    pub faults: u32,
    pub incidents: Vec<Incident>,
    /// The agents are those of 0.6.0, which restart a stopped Job's Pod without the control plane.
    pub old_agents: bool,
    pub start_delay: Duration,
}

impl History {
    pub fn generate(seed: u64) -> Self {
        use {App::*, Fault::*};
        let rng = &mut StdRng::seed_from_u64(seed);
        let about = |rng: &mut StdRng, seconds: &[u64]| {
            Duration::from_secs(seconds.choose(rng).unwrap() * rng.random_range(80..=120) / 100)
        };
        let nodes = *[2, 3, 3, 3, 4, 5, 6, 7].choose(rng).unwrap();
        let all = [Single, Recreate, Pinned, LocalVolume, HostData, Stateful, Fenced, Job, Replicated, Quorum];
        let mut apps = vec![*all.choose(rng).unwrap(), *all.choose(rng).unwrap()];
        apps.sort();
        apps.dedup();
        let (faults, mut incidents, mut at) = (rng.random_range(2..=5), Vec::new(), Duration::from_secs(1));
        let lengths: &[u64] = if rng.random_bool(0.3) { &[4, 10, 30, 70] } else { &[4, 30, 90, 200, 500, 800] };
        for _ in 0..faults {
            let kinds = [PowerCut, PowerCut, Reboot, Reboot, Partition, Silence, FailedDisk, Drain, LeaderChange];
            let fault = *kinds.choose(rng).unwrap();
            let first = if rng.random_bool(0.3) { 0 } else { rng.random_range(0..nodes) };
            let hit = if fault == PowerCut && rng.random_bool(0.15) { 0..nodes } else { first..first + 1 };
            for node in hit {
                let wait = if fault == Reboot { SHUTDOWN_WAIT } else { Duration::ZERO };
                let length = wait + about(rng, lengths);
                incidents.push(Incident { fault, node, during: at..at + length });
            }
            at += about(rng, &[0, 3, 10, 30, 70, 300]);
        }
        let (old_agents, start_delay) = (rng.random_bool(0.2), about(rng, &[0, 0, 5]));
        Self { nodes, apps, faults, incidents, old_agents, start_delay }
    }

    pub fn on(&self, node: usize) -> impl Iterator<Item = &Incident> {
        self.incidents.iter().filter(move |incident| incident.node == node && incident.fault != Fault::LeaderChange)
    }

    pub fn has(&self, fault: Fault, node: usize, at: Duration) -> bool {
        self.on(node).any(|incident| incident.fault == fault && incident.during.contains(&at))
    }

    /// A node that returns from a partition with a silent agent cannot be told from one that has rebooted, so its Pods
    /// get no traffic. Kubernetes sends them traffic for the rest of its 50 s.
    pub fn looks_rebooted(&self, at: Duration) -> bool {
        let mut partitions = self.incidents.iter().filter(|incident| incident.fault == Fault::Partition);
        partitions.any(|cut| {
            cut.during.end <= at && [cut.during.end, at].iter().all(|at| self.has(Fault::Silence, cut.node, *at))
        })
    }

    /// Whether no toleration can run out on the node, and it is not drained.
    pub fn is_brief(&self, node: usize, ignored: Option<Fault>) -> bool {
        let counted = self.on(node).filter(|incident| Some(incident.fault) != ignored);
        let total: Duration = counted.map(|incident| incident.during.end - incident.during.start).sum();
        total < Duration::from_secs(250) && self.on(node).all(|incident| incident.fault != Fault::Drain)
    }
}

impl App {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub fn manifests(self, nodes: usize) -> Vec<Value> {
        let name = self.name();
        let object = |version: &str, kind: &str, spec: Value| {
            let namespace = (kind != "PersistentVolume").then_some("default");
            json!({"apiVersion": version, "kind": kind, "metadata": {"namespace": namespace, "name": name}, "spec": spec})
        };
        let pod = |spec: Value| json!({"template": {"spec": spec}});
        let mounting = |volume: Value| {
            let mounts = json!([{"name": "v", "mountPath": "/v"}]);
            pod(json!({"volumes": [volume], "containers": [{"name": "c", "image": "v1", "volumeMounts": mounts}]}))
        };
        let (kind, patch) = match self {
            Self::Single => ("ReplicaSet", json!({})),
            Self::Replicated => ("ReplicaSet", json!({"replicas": nodes.min(3)})),
            Self::Recreate => ("Deployment", json!({"strategy": {"type": "Recreate"}})),
            Self::Pinned => ("ReplicaSet", pod(json!({"nodeSelector": {"kubernetes.io/hostname": "n0"}}))),
            Self::LocalVolume => {
                ("ReplicaSet", mounting(json!({"name": "v", "persistentVolumeClaim": {"claimName": name}})))
            }
            Self::HostData => ("ReplicaSet", mounting(json!({"name": "v", "hostPath": {"path": "/srv"}}))),
            Self::Stateful => ("StatefulSet", json!({})),
            Self::Quorum => ("StatefulSet", json!({"replicas": 2, "podManagementPolicy": "Parallel"})),
            Self::Fenced => {
                ("StatefulSet", json!({"template": {"metadata": {"annotations": {FENCE_AFTER: format!("{FENCE:?}")}}}}))
            }
            Self::Job => {
                let template = json!({"spec": {"restartPolicy": "OnFailure"}});
                (
                    "Job",
                    json!({"selector": null, "podReplacementPolicy": "Failed", "backoffLimit": 99, "template": template}),
                )
            }
        };
        let mut spec = json!({"selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name}},
            "spec": {"automountServiceAccountToken": false, "containers": [{"name": "c", "image": "v1"}]}}});
        merge::rfc7386(&mut spec, &patch);
        let mut all = vec![
            object(if kind == "Job" { "batch/v1" } else { "apps/v1" }, kind, spec),
            object("v1", "Service", json!({"clusterIP": "None", "selector": {"app": name}})),
        ];
        if self == Self::LocalVolume {
            let (modes, size) = (["ReadWriteOnce"], json!({"storage": "1Gi"}));
            let term =
                json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["n0"]}]});
            let volume = json!({"accessModes": modes, "capacity": size, "local": {"path": "/srv"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
            let claim = json!({"accessModes": modes, "storageClassName": "", "resources": {"requests": size}});
            all.extend([object("v1", "PersistentVolume", volume), object("v1", "PersistentVolumeClaim", claim)]);
        }
        all
    }
}
