//! The input of a verdict. A report saves it as `logs/run.json`, so that a wrong verdict can become a test.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};
use trellis_model::k8s_openapi::api::core::v1::Service;

use crate::{
    Seconds,
    check::CheckSpec,
    dependencies::{Dependencies, Graph},
    history::{PodRecord, Readiness},
    impact,
    objects::{self, Workload},
    outages::recovery::Unrecovered,
    outcome::{Outcome, Violation},
    preset::PresetKind,
    record::{ContainerLog, Event, FaultRecord, Sample},
    weakness::Weakness,
};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Run {
    pub duration: Seconds,
    pub error: Option<String>,
    pub checks: Vec<CheckRecord>,
    pub faults: Vec<FaultRecord>,
    pub nodes: Vec<String>,
    pub node_readiness: Readiness,
    pub workloads: BTreeSet<Workload>,
    pub profiles: Vec<Profile>,
    pub pods: Vec<PodRecord>,
    pub events: Vec<Event>,
    pub pod_logs: Vec<(ContainerLog, Vec<(Seconds, String)>)>,
    /// The checks of the cluster query it, so the runner decides them.
    pub cluster: Vec<Outcome>,
    pub replacement_p99: Option<Duration>,
    /// The accepted weaknesses, if the test looks for any.
    pub resilience: Option<Vec<Weakness>>,
    #[serde(default)]
    pub survival: Option<Rules>,
    /// With `survival`, the writes and reads of the data checks.
    #[serde(default)]
    pub data_requests: Vec<DataRequests>,
    /// With `survival`, the application's stores without a persistent volume.
    #[serde(default)]
    pub stores: Vec<(Workload, Store)>,
    /// With `survival`, the application's workloads that were not Ready again after the last kill.
    #[serde(default)]
    pub unready: Vec<Unready>,
    #[serde(default)]
    pub pages: Pages,
}

/// The checks with `same_body`, by their indexes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Pages {
    /// Their body was the same in all healthy requests.
    pub compared: BTreeSet<usize>,
    pub varying: BTreeSet<usize>,
    pub changes: Vec<PageChange>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PageChange {
    pub check: usize,
    pub fault: usize,
    pub moment: Moment,
    /// A clause that quotes both versions.
    pub difference: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Moment {
    WhileOff,
    AfterReturn,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unready {
    pub workload: Workload,
    pub violation: Violation,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CheckRecord {
    pub spec: CheckSpec,
    pub dependencies: Dependencies,
    pub samples: Vec<Sample>,
    pub unrecovered: Option<Unrecovered>,
    /// The result of a check that ran only before or after the faults.
    pub one_time: Option<Outcome>,
    pub notes: Vec<String>,
}

/// What the rules need of a workload's objects. Those may have credentials, and are not saved.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Profile {
    pub(crate) workload: Workload,
    /// The workloads that its configuration names.
    pub(crate) names: BTreeSet<Workload>,
    pub(crate) may_hold_volatile_data: bool,
    pub(crate) is_database_without_volume: bool,
    pub(crate) has_headless_service: bool,
    pub(crate) has_cluster_ip: bool,
}

impl Profile {
    pub fn of(graph: &Graph, workload: &Workload) -> Self {
        let is_own = |service: &&Service| graph.pods_of(service).into_iter().any(|pod| Workload::of(pod) == *workload);
        let addresses = Vec::from_iter(graph.0.of::<Service>().filter(is_own).map(objects::cluster_ip));
        Self {
            workload: workload.clone(),
            names: graph.named_by(workload),
            may_hold_volatile_data: objects::ready_pods(&graph.0, workload).any(impact::may_hold_volatile_data),
            is_database_without_volume: objects::ready_pods(&graph.0, workload).any(impact::is_database_without_volume),
            has_headless_service: addresses.contains(&"None"),
            has_cluster_ip: addresses.iter().any(|address| *address != "None"),
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rules {
    /// What the verdict calls the application.
    pub application: String,
    /// The workloads that may be down for as long as their node is.
    pub accepted: BTreeSet<Workload>,
    /// The checks whose bodies may change, by their indexes.
    #[serde(default)]
    pub accepted_pages: BTreeSet<usize>,
    /// The workloads of which the checks see only a health endpoint or a port.
    pub health_only: BTreeSet<Workload>,
    pub left_out: Vec<String>,
    /// The members that a test with wipes must leave out.
    #[serde(default)]
    pub skipped_members: Vec<String>,
    /// Whether `max_outage` also limits the start of a single replica on another node.
    pub fixed_limit: bool,
    /// The longest that a node stays off for a replacement.
    pub patience: Seconds,
    /// How long the cluster may take to create a replacement.
    pub reaction: Seconds,
    /// Whether the user chose `max_outage`.
    #[serde(default)]
    pub has_stated_limit: bool,
}

/// The writes or the reads of one data check.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DataRequests {
    /// The name of the data check.
    pub data_check: String,
    pub record: CheckRecord,
    /// A preset addresses the database, and not the application.
    pub is_preset: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    pub kind: PresetKind,
    /// An emptyDir on disk outlasts a reboot, as long as its Pod is not replaced.
    pub has_empty_dir: bool,
}
