//! Where each claim's data is, and whether it can follow its Pod, under the keys `volume/namespace/name`.
//!
//! A node's volume that no claim is bound to, such as a retained one, has the key `volume//name`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Notify;
use trellis_client::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use trellis_client::k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use trellis_client::object::{Named, Parts, items};
use trellis_model::node_loss::{self, FENCE_AFTER};
use trellis_model::resources::is_finished;
use trellis_model::storage::detach::{self, Disk, Fencing, Outlook};
use trellis_model::storage::{self, csi};
use trellis_model::{AnyObject, conditions, host_data, node_affinity};
use trellis_proto::csi::attachment_name;

use super::Dashboard;
use super::losses::{History, LabDisks, Loss, Sighting};
use crate::kinds::Kind;

const PREFIX: &str = "volume/";
/// Without any of them, the fate of a CSI volume is unknown.
const CSI_KINDS: [&str; 2] = ["CSIDriver", "VolumeAttachment"];
const MIN_PAUSE: Duration = Duration::from_millis(100);
/// In a large cluster, evaluation takes at most a tenth of one core.
const PAUSE_FACTOR: u32 = 9;

/// What becomes of a volume when its node dies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Mobility {
    /// It is on the node's own disk.
    Local,
    /// Its driver offers it to one node only.
    Pinned,
    /// Any number of nodes can mount it.
    Shared,
    Follows,
    /// It could follow its Pod, but that may run on no other node.
    Tied,
    /// It is on network storage, and nothing takes it from a dead node.
    Stays,
    #[default]
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Progress {
    /// Its node is lost, and a Pod waits for it.
    Awaited,
    Detaching,
    Attaching,
}

#[derive(Debug, Default, Serialize)]
struct Place {
    name: String,
    size: Option<String>,
    class: Option<String>,
    node: Option<String>,
    /// The last other node that had it.
    previous: Option<String>,
    mobility: Mobility,
    /// A clause that explains the mobility.
    reason: String,
    progress: Option<Progress>,
    /// A clause that says how its data was lost.
    loss: Option<String>,
    /// The phase of a volume without a claim.
    phase: Option<String>,
}

/// The objects that decide about volumes, by their key in the store.
#[derive(Default)]
struct Objects {
    all: BTreeMap<String, AnyObject>,
    /// The kinds that have been listed.
    known: BTreeSet<&'static str>,
}

#[derive(Default)]
pub(super) struct Inputs {
    objects: RefCell<Objects>,
    pub history: RefCell<History>,
    changed: Notify,
}

impl Inputs {
    /// The kinds that are watched for nothing else.
    pub(crate) fn uses(kind: Kind) -> bool {
        kind == Kind::VOLUME || CSI_KINDS.contains(&kind.name())
    }

    pub(crate) fn set_known(&self, kind: Kind, is_known: bool) {
        let known = &mut self.objects.borrow_mut().known;
        if is_known {
            known.insert(kind.name());
        } else {
            known.remove(kind.name());
        }
        self.changed.notify_one();
    }

    pub(crate) fn put(&self, key: String, object: AnyObject) {
        let is_relevant = match &object {
            AnyObject::Pod(pod) => storage::claims_of(pod).next().is_some(),
            AnyObject::Node(_)
            | AnyObject::PersistentVolumeClaim(_)
            | AnyObject::PersistentVolume(_)
            | AnyObject::CSIDriver(_)
            | AnyObject::VolumeAttachment(_) => true,
            _ => false,
        };
        if is_relevant {
            self.objects.borrow_mut().all.insert(key, object);
            self.changed.notify_one();
        }
    }

    pub(crate) fn remove(&self, key: &str) {
        if self.objects.borrow_mut().all.remove(key).is_some() {
            self.changed.notify_one();
        }
    }

    /// `state` is the lab's. One that could not be read changes nothing.
    pub(crate) fn set_lab(&self, state: &Value) {
        let Ok(disks) = LabDisks::deserialize(state) else { return };
        if self.history.borrow().lab != disks {
            self.change_history(|history| history.lab = disks);
        }
    }

    pub(crate) fn change_history(&self, change: impl FnOnce(&mut History)) {
        change(&mut self.history.borrow_mut());
        self.changed.notify_one();
    }

    pub(crate) fn keys_with_prefix(&self, prefix: &str) -> Vec<String> {
        self.objects.borrow().all.keys().filter(|key| key.starts_with(prefix)).cloned().collect()
    }
}

impl Objects {
    fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<&AnyObject> {
        self.all.get(&format!("{kind}/{namespace}/{name}"))
    }

    fn node(&self, name: &str) -> Option<&Node> {
        self.get("Node", "", name)?.downcast_ref()
    }

    fn volume_of(&self, namespace: &str, claim: &str) -> Option<&PersistentVolume> {
        let claim: &PersistentVolumeClaim = self.get("PersistentVolumeClaim", namespace, claim)?.downcast_ref()?;
        self.get("PersistentVolume", "", storage::volume_name(claim)?)?.downcast_ref()
    }

    fn attachment(&self, volume: &PersistentVolume, node: &str) -> Option<&VolumeAttachment> {
        let source = csi::source(volume)?;
        self.get("VolumeAttachment", "", &attachment_name(&source.driver, &source.volume_handle, node))?.downcast_ref()
    }

    /// By their key in the store.
    fn places(&self, history: &mut History) -> BTreeMap<String, Place> {
        let key = |namespace: &str, claim: &str| format!("{PREFIX}{namespace}/{claim}");
        let mut users: BTreeMap<String, Vec<&Pod>> = BTreeMap::new();
        for pod in self.all.values().filter_map(AnyObject::downcast_ref::<Pod>).filter(|pod| !is_finished(pod)) {
            for (_, claim) in storage::claims_of(pod) {
                users.entry(key(pod.namespace(), &claim)).or_default().push(pod);
            }
        }
        let nodes: Vec<&Node> = self.all.values().filter_map(AnyObject::downcast_ref).collect();
        let mut places = BTreeMap::new();
        let mut claimed: BTreeSet<&str> = BTreeSet::new();
        for claim in self.all.values().filter_map(AnyObject::downcast_ref::<PersistentVolumeClaim>) {
            let key = key(claim.namespace(), claim.name());
            let pods = users.remove(&key).unwrap_or_default();
            claimed.extend(storage::volume_name(claim));
            places.insert(key, self.place_of_claim(claim, &pods, &nodes, history));
        }
        for volume in self.all.values().filter_map(AnyObject::downcast_ref::<PersistentVolume>) {
            let phase = storage::volume_phase(volume);
            // A bound volume's claim may be out of view.
            if phase == "Bound" || claimed.contains(volume.name()) || storage::awaits_deletion(volume) {
                continue;
            }
            let place = Place {
                name: volume.name().to_owned(),
                size: volume.spec().capacity.as_ref().and_then(|sizes| sizes.get("storage")).map(|size| size.0.clone()),
                class: Some(storage::volume_class(volume).to_owned()),
                phase: Some(phase.to_owned()),
                ..self.locate(volume, &[], &nodes, history)
            };
            if place.node.is_some() {
                places.insert(key("", volume.name()), place);
            }
        }
        history.retain(|name| self.get("PersistentVolume", "", name).is_some());
        places
    }

    fn place_of_claim(
        &self,
        claim: &PersistentVolumeClaim,
        pods: &[&Pod],
        nodes: &[&Node],
        history: &mut History,
    ) -> Place {
        let requests = claim.spec().resources.as_ref().and_then(|resources| resources.requests.as_ref());
        let size = claim.status().capacity.as_ref().or(requests).and_then(|sizes| sizes.get("storage"));
        let location = match self.volume_of(claim.namespace(), claim.name()) {
            Some(volume) => self.locate(volume, pods, nodes, history),
            None => {
                let is_bound = storage::claim_phase(claim) == "Bound";
                let reason = if is_bound { "its PersistentVolume cannot be read" } else { "it has no volume" };
                Place { reason: reason.to_owned(), ..Place::default() }
            }
        };
        Place {
            name: claim.name().to_owned(),
            size: size.map(|size| size.0.clone()),
            class: storage::claim_class(claim).map(str::to_owned),
            ..location
        }
    }

    /// A place without a name, size and class.
    fn locate(&self, volume: &PersistentVolume, pods: &[&Pod], nodes: &[&Node], history: &mut History) -> Place {
        let mut place = Place::default();
        let homes = host_data::nodes_with_data(volume, nodes.iter().copied());
        let only_node = if let [node] = homes[..] { Some(node) } else { None };
        if volume.spec().local.is_some() || volume.spec().host_path.is_some() {
            let nodes_of_pods: Vec<&str> = pods.iter().filter_map(|pod| pod.spec().node_name.as_deref()).collect();
            let has_ready_pod = pods.iter().any(|pod| conditions::is_true(pod.status().conditions.as_ref(), "Ready"));
            let homes = if only_node.is_some() { &homes } else { &nodes_of_pods };
            let record = history.observe(&Sighting { volume, homes, has_ready_pod }, nodes);
            place.node = homes.first().copied().or(record.only_home()).map(str::to_owned);
            place.loss = record.loss().map(Loss::to_string);
            place.mobility = Mobility::Local;
            place.reason = "its data is on the node's own disk".to_owned();
        } else if let Some(node) = only_node {
            place.node = Some(node.to_owned());
            place.mobility = Mobility::Pinned;
            place.reason = "its node affinity allows no other node".to_owned();
        } else if csi::source(volume).is_some() && csi::is_single_node(volume) {
            place.node = csi::Assignment::of(volume).map(|assignment| assignment.node);
            (place.mobility, place.reason) = self.mobility_of_disk(pods, place.node.as_deref(), nodes);
        } else {
            place.mobility = Mobility::Shared;
            place.reason = "any node can mount it".to_owned();
        }
        if place.loss.is_none() {
            place.progress = place.node.as_deref().and_then(|node| self.progress(volume, node, pods, place.mobility));
        }
        place
    }

    /// For a single-node CSI volume, which stays unless each of its Pods can leave.
    fn mobility_of_disk(&self, pods: &[&Pod], node: Option<&str>, nodes: &[&Node]) -> (Mobility, String) {
        if !CSI_KINDS.iter().all(|kind| self.known.contains(kind)) {
            return (Mobility::Unknown, "CSIDrivers or VolumeAttachments cannot be read".to_owned());
        }
        if pods.is_empty() {
            return (Mobility::Unknown, "no Pod uses it".to_owned());
        }
        let mut reason = "a dead node's disk is detached, once another node can run its Pods".to_owned();
        for pod in pods {
            match detach::outlook(pod, &self.disks(pod, node.unwrap_or_default())) {
                Outlook::Stays(reason) => return (Mobility::Stays, reason),
                Outlook::LeavesAfterTimer => reason = format!("it leaves a dead node after its Pod's {FENCE_AFTER}"),
                Outlook::Leaves => {}
            }
        }
        if let Some(pod) = pods.iter().find(|pod| is_tied(pod, node, nodes)) {
            let reason = format!("the nodeSelector or node affinity of Pod {} allows no other node", pod.name());
            return (Mobility::Tied, reason);
        }
        (Mobility::Follows, reason)
    }

    fn disks<'a>(&'a self, pod: &'a Pod, node: &str) -> Vec<Disk<'a>> {
        let disk = |claim: &'a str| {
            let volume = self.volume_of(pod.namespace(), claim).filter(|volume| csi::is_single_node(volume))?;
            let source = csi::source(volume)?;
            let driver = self.get("CSIDriver", "", &source.driver).and_then(AnyObject::downcast_ref::<CSIDriver>);
            let name = csi::unique_name(&source.driver, &source.volume_handle);
            let fencing = Fencing::of(&source.driver, driver).on(self.node(node), &name, self.attachment(volume, node));
            Some(Disk { claim, driver: &source.driver, fencing })
        };
        let claims = items(&pod.spec().volumes).filter_map(|volume| volume.persistent_volume_claim.as_ref());
        claims.filter_map(|source| disk(&source.claim_name)).collect()
    }

    fn progress(&self, volume: &PersistentVolume, node: &str, pods: &[&Pod], mobility: Mobility) -> Option<Progress> {
        let attachment = self.attachment(volume, node);
        let is_leaving = mobility == Mobility::Follows && pods.iter().any(|pod| detach::is_awaited_by(pod));
        if is_leaving || attachment.is_some_and(Named::is_deleted) {
            return Some(Progress::Detaching);
        }
        let is_down =
            self.node(node).is_some_and(|node| !conditions::is_true(node.status().conditions.as_ref(), "Ready"));
        let waits = |pod: &&Pod| node_loss::is_lost(pod) || pod.spec().node_name.as_deref() != Some(node);
        if is_down && pods.iter().any(waits) {
            return Some(Progress::Awaited);
        }
        let is_attached = attachment?.status.as_ref().is_some_and(|status| status.attached);
        (!is_attached).then_some(Progress::Attaching)
    }
}

/// Whether the Pod's own rules exclude every node but one, which is its disk's `node` if that has any.
fn is_tied(pod: &Pod, node: Option<&str>, nodes: &[&Node]) -> bool {
    let is_allowed = |other: &&&Node| node_affinity::matches(pod.spec(), other.name(), other.labels());
    let allowed: Vec<&str> = nodes.iter().filter(is_allowed).map(|other| other.name()).collect();
    match allowed[..] {
        [] => !nodes.is_empty(),
        [only] => nodes.len() > 1 && node.is_none_or(|node| node == only),
        _ => false,
    }
}

/// Never returns.
pub(super) async fn evaluate(dashboard: Rc<Dashboard>) {
    loop {
        dashboard.volume_inputs.changed.notified().await;
        let started = Instant::now();
        publish(&dashboard);
        tokio::time::sleep(MIN_PAUSE.max(started.elapsed() * PAUSE_FACTOR)).await;
    }
}

fn publish(dashboard: &Dashboard) {
    let inputs = &dashboard.volume_inputs;
    let places = inputs.objects.borrow().places(&mut inputs.history.borrow_mut());
    let mut store = dashboard.store.borrow_mut();
    let keys = store.with_prefix(PREFIX).map(|(key, _)| key);
    let gone: Vec<String> = keys.filter(|key| !places.contains_key(*key)).cloned().collect();
    gone.iter().for_each(|key| store.remove(key));
    for (key, mut place) in places {
        if let Some(old) = store.get(&key) {
            let mut earlier = [&old["node"], &old["previous"]].into_iter().filter_map(Value::as_str);
            place.previous = earlier.find(|node| Some(*node) != place.node.as_deref()).map(str::to_owned);
        }
        store.set(&key, json!(place));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_model::Resource;

    use super::*;

    /// The claim of a StatefulSet's Pod on n1, which is lost. `attachment` is the metadata of its VolumeAttachment.
    fn place_of(mut source: Value, attachment: Value, can_read_drivers: bool) -> Place {
        source["accessModes"] = json!(["ReadWriteOnce"]);
        let owner = json!({"kind": "StatefulSet", "name": "db", "controller": true});
        let tolerations = json!([{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}]);
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let pod = json!({
            "metadata": {"namespace": "shop", "ownerReferences": [owner]},
            "spec": {"nodeName": "n1", "containers": [], "volumes": volumes, "tolerations": tolerations},
            "status": {"conditions": [{"type": node_loss::CONDITION, "status": "True"}]},
        });
        let claim = json!({"metadata": {"namespace": "shop", "name": "data"}, "spec": {"volumeName": "pv"}});
        let volume = json!({"metadata": {"annotations": {csi::ASSIGNED_NODE: "n1/1"}}, "spec": source});
        let driver = json!({"metadata": {"annotations": {detach::DETACH_FENCES: "true"}}, "spec": {}});
        let spec = json!({"attacher": "disk.test", "nodeName": "n1", "source": {}});
        let attachment = json!({"metadata": attachment, "spec": spec, "status": {"attached": true}});
        let mut objects = Objects::default();
        for (kind, path, object) in [
            (Resource::Node, "/n1".to_owned(), json!({"metadata": {"name": "n1"}})),
            (Resource::Pod, "shop/db-0".to_owned(), pod),
            (Resource::PersistentVolumeClaim, "shop/data".to_owned(), claim),
            (Resource::PersistentVolume, "/pv".to_owned(), volume),
            (Resource::CSIDriver, "/disk.test".to_owned(), driver),
            (Resource::VolumeAttachment, format!("/{}", attachment_name("disk.test", "h", "n1")), attachment),
        ] {
            let object = AnyObject::decode(kind, object.to_string().as_bytes()).unwrap();
            objects.all.insert(format!("{}/{path}", kind.name()), object);
        }
        if can_read_drivers {
            objects.known.extend(CSI_KINDS);
        }
        objects.places(&mut History::default()).remove("volume/shop/data").unwrap()
    }

    #[test]
    fn a_volume_on_a_lost_node_moves_or_is_awaited() {
        use {Mobility::*, Progress::*};
        let disk = json!({"csi": {"driver": "disk.test", "volumeHandle": "h"}});
        let held = json!({"finalizers": ["external-attacher/disk-test"]});
        let deleted = json!({"finalizers": held["finalizers"], "deletionTimestamp": "2026-01-01T00:00:00Z"});
        for (source, attachment, can_read_drivers, mobility, progress, reason) in [
            (&json!({"local": {"path": "/srv"}}), &held, true, Local, Some(Awaited), "own disk"),
            (&json!({"nfs": {"server": "nas", "path": "/"}}), &held, true, Shared, None, "any node"),
            (&disk, &deleted, true, Follows, Some(Detaching), "is detached"),
            (&disk, &json!({}), true, Stays, Some(Awaited), "nothing proves a detach"),
            (&disk, &held, false, Unknown, Some(Awaited), "cannot be read"),
        ] {
            let place = place_of(source.clone(), attachment.clone(), can_read_drivers);
            assert_eq!((place.mobility, place.progress), (mobility, progress), "{place:?}");
            assert!(place.reason.contains(reason), "{place:?}");
            assert_eq!(place.node.as_deref(), (mobility != Shared).then_some("n1"));
        }
    }
}
