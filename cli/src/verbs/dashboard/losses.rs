//! Which local volumes have lost their data. No object says so: their claims stay bound.
//!
//! A lab reports its wipes. For a provisioned volume, the node can also tell whether the directory exists, which finds
//! other losses and ends one. Any other path is created again empty, so its loss lasts as long as its PersistentVolume.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use tokio::time::{sleep, timeout};
use trellis_client::k8s_openapi::api::core::v1::{Node, PersistentVolume};
use trellis_client::object::{Named, Parts};
use trellis_model::volume_move::Move;
use trellis_model::{backup, conditions, storage};
use trellis_proto::api::InspectVolumeRequest;
use trellis_proto::api::volumes_client::VolumesClient;
use trellis_proto::patience::stretched;

use super::Dashboard;

const ROUND_PERIOD: Duration = Duration::from_secs(2);
const MAX_INSPECTIONS_PER_ROUND: usize = 8;
/// For a volume that is not known to be lost. Its node counts the files.
const INSPECTION_PERIOD: Duration = Duration::from_secs(30);
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// What matters here of the lab's state.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LabDisks {
    nodes: Vec<Machine>,
    shared_paths: Vec<PathBuf>,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
struct Machine {
    name: String,
    wiped: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Cause {
    /// With the UID that the Node had. A wiped node joins with a new one, so only a snapshot brings that back.
    Wipe(Option<String>),
    MissingDirectory,
}

#[derive(Debug)]
pub(super) struct Loss {
    node: String,
    cause: Cause,
    is_undone: bool,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            Cause::Wipe(_) => write!(f, "its data was erased with the disk of {}", self.node),
            Cause::MissingDirectory => write!(f, "its data directory is missing on {}", self.node),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Record {
    uid: String,
    /// The nodes that are known to have data of the volume.
    homes: BTreeSet<String>,
    loss: Option<Loss>,
    needs_inspection: bool,
    inspected: Option<Instant>,
}

impl Record {
    pub(crate) fn only_home(&self) -> Option<&str> {
        if self.homes.len() == 1 { self.homes.first().map(String::as_str) } else { None }
    }

    pub(crate) fn loss(&self) -> Option<&Loss> {
        self.loss.as_ref().filter(|loss| !loss.is_undone)
    }
}

/// A volume that is a path on a node, as the objects show it now.
pub(super) struct Sighting<'a> {
    pub volume: &'a PersistentVolume,
    /// The one node that its affinity selects, or else those of its Pods.
    pub homes: &'a [&'a str],
    /// A Ready Pod shows that its directory exists.
    pub has_ready_pod: bool,
}

#[derive(Debug, Default)]
pub(super) struct History {
    pub lab: LabDisks,
    /// By the name of the PersistentVolume.
    records: BTreeMap<String, Record>,
}

impl History {
    pub(crate) fn observe(&mut self, sighting: &Sighting<'_>, nodes: &[&Node]) -> &Record {
        let Sighting { volume, homes, has_ready_pod } = *sighting;
        let lab = &self.lab;
        let is_wiped = |name: &str| lab.nodes.iter().any(|machine| machine.name == name && machine.wiped);
        let node = |name: &str| nodes.iter().find(|node| node.name() == name);
        let uid_of = |name: &str| node(name).map(|node| node.uid().to_owned());

        let record = self.records.entry(volume.name().to_owned()).or_default();
        if record.uid != volume.uid() {
            *record = Record { uid: volume.uid().to_owned(), ..Record::default() };
        }
        let owner = storage::provisioned_on(volume);
        if owner.is_some() {
            record.homes.clear();
        }
        record.homes.extend(homes.iter().map(|home| (*home).to_owned()));

        let path = storage::data_path(volume).unwrap_or_default();
        let is_shared = lab.shared_paths.iter().any(|shared| path.starts_with(shared));
        let has_directory =
            [storage::DIRECTORY_CREATED, storage::DIRECTORY_ADOPTED].contains(&storage::directory_state(volume));
        let has_data = !is_shared && (owner.is_none() || has_directory);
        record.loss.take_if(|loss| !has_data || !record.homes.contains(&loss.node));
        if let Some(Loss { node, cause: Cause::Wipe(Some(uid)), is_undone }) = &mut record.loss {
            *is_undone = !is_wiped(node) && uid_of(node).as_deref() == Some(uid.as_str());
        }
        if has_data
            && record.loss().is_none()
            && let Some(home) = record.homes.iter().find(|home| is_wiped(home))
        {
            record.loss = Some(Loss { node: home.clone(), cause: Cause::Wipe(uid_of(home)), is_undone: false });
        }

        let is_ready = |node: &&Node| conditions::is_true(node.status().conditions.as_ref(), "Ready");
        let can_answer = owner.is_some_and(|owner| !is_wiped(owner) && node(owner).is_some_and(is_ready));
        let is_at_rest = Move::of(volume).is_none() && !backup::awaits_restore(volume);
        let is_in_doubt = record.loss().is_some() || !has_ready_pod;
        record.needs_inspection = has_directory && can_answer && is_at_rest && is_in_doubt;
        record
    }

    /// Forgets the other volumes.
    pub(crate) fn retain(&mut self, exists: impl Fn(&str) -> bool) {
        self.records.retain(|name, _| exists(name));
    }

    /// The lab has found files of the volume on this node.
    pub(crate) fn found_on(&mut self, volume: &str, node: &str) {
        if let Some(record) = self.records.get_mut(volume) {
            record.homes.insert(node.to_owned());
        }
    }

    /// The volumes to inspect now, which then count as inspected.
    fn take_due(&mut self, now: Instant) -> Vec<String> {
        let is_due = |record: &Record| {
            record.loss().is_some() || record.inspected.is_none_or(|time| now >= time + INSPECTION_PERIOD)
        };
        let all = self.records.iter_mut();
        let mut due: Vec<_> = all.filter(|(_, record)| record.needs_inspection && is_due(record)).collect();
        due.sort_by_key(|(_, record)| record.inspected);
        let mut names = Vec::new();
        for (name, record) in due.into_iter().take(MAX_INSPECTIONS_PER_ROUND) {
            record.inspected = Some(now);
            names.push(name.clone());
        }
        names
    }

    fn set_directory_exists(&mut self, volume: &str, exists: bool) {
        let Some(record) = self.records.get_mut(volume).filter(|record| record.needs_inspection) else { return };
        if exists {
            record.loss = None;
        } else if record.loss().is_none() {
            let node = record.only_home().map(str::to_owned);
            record.loss = node.map(|node| Loss { node, cause: Cause::MissingDirectory, is_undone: false });
        }
    }
}

/// Never returns. It asks nothing without an open page.
pub(super) async fn inspect_directories(dashboard: Rc<Dashboard>) {
    let inputs = &dashboard.volume_inputs;
    loop {
        sleep(ROUND_PERIOD).await;
        if !dashboard.store.borrow().has_subscribers() {
            continue;
        }
        let due = inputs.history.borrow_mut().take_due(Instant::now());
        for volume in due {
            if let Some(exists) = directory_exists(&dashboard, &volume).await {
                inputs.change_history(|history| history.set_directory_exists(&volume, exists));
            }
        }
    }
}

/// `None` if the node does not tell.
async fn directory_exists(dashboard: &Dashboard, volume: &str) -> Option<bool> {
    let request = InspectVolumeRequest { volume: volume.to_owned() };
    let conn = dashboard.session.conn().ok()?;
    let call = conn.call(|chan| async { VolumesClient::new(chan).inspect(request.clone()).await });
    let reply = timeout(stretched(INSPECTION_TIMEOUT), call).await.ok()?.ok()?;
    Some(reply.into_inner().exists)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};
    use trellis_model::Typed;

    use super::*;

    const ERASED: &str = "its data was erased with the disk of n2";

    fn host_path(path: &str) -> Value {
        json!({"metadata": {"name": "pv", "uid": "1"}, "spec": {"hostPath": {"path": path}}})
    }

    /// The volume's loss, while its Pods run on `homes` and the Node n2 has this UID.
    fn loss(history: &mut History, volume: &Value, homes: &[&str], node_uid: &str, wiped: bool) -> Option<String> {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let node = json!({"metadata": {"name": "n2", "uid": node_uid}, "status": status});
        let node = Node::from_json(node.to_string().as_bytes()).unwrap();
        let volume = PersistentVolume::from_json(volume.to_string().as_bytes()).unwrap();
        let nodes = vec![Machine { name: "n2".to_owned(), wiped }];
        history.lab = LabDisks { nodes, shared_paths: vec!["/shared".into()] };
        let sighting = Sighting { volume: &volume, homes, has_ready_pod: false };
        history.observe(&sighting, &[&node]).loss().map(Loss::to_string)
    }

    #[test]
    fn a_wiped_host_path_is_lost_until_a_snapshot_or_a_new_volume_replaces_it() {
        let history = &mut History::default();
        let mut volume = host_path("/data");
        assert_eq!(loss(history, &volume, &["n2"], "old", false), None);
        assert_eq!(loss(history, &volume, &[], "old", true).unwrap(), ERASED);
        assert_eq!(loss(history, &volume, &["n3"], "new", false).unwrap(), ERASED);
        assert_eq!(loss(history, &volume, &["n2"], "old", false), None);
        assert_eq!(loss(history, &volume, &["n2"], "new", false).unwrap(), ERASED);
        volume["metadata"]["uid"] = "2".into();
        assert_eq!(loss(history, &volume, &["n2"], "new", false), None);
    }

    #[test]
    fn a_directory_of_the_host_outlasts_a_wipe() {
        assert_eq!(loss(&mut History::default(), &host_path("/shared/data"), &["n2"], "old", true), None);
    }

    #[test]
    fn a_provisioned_volume_is_lost_while_its_directory_is_missing() {
        let history = &mut History::default();
        let mut volume = host_path("/data");
        volume["metadata"]["annotations"] =
            json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n2"});
        assert_eq!(loss(history, &volume, &["n2"], "old", true), None, "it has no directory yet");
        volume["status"] = json!({"reason": storage::DIRECTORY_CREATED});
        assert_eq!(loss(history, &volume, &["n2"], "old", true).unwrap(), ERASED);
        assert!(history.take_due(Instant::now()).is_empty());

        assert_eq!(loss(history, &volume, &["n2"], "new", false).unwrap(), ERASED);
        assert_eq!(history.take_due(Instant::now()), ["pv"]);
        history.set_directory_exists("pv", true);
        assert_eq!(loss(history, &volume, &["n2"], "new", false), None);
        history.set_directory_exists("pv", false);
        assert_eq!(loss(history, &volume, &["n2"], "new", false).unwrap(), "its data directory is missing on n2");
    }
}
