//! Brings a CSI volume, or *disk*, to a node whose agent can read and write it like a local volume.
//!
//! A disk that has a Pod is used on that Pod's node. For any other, [`TRANSFER_NODE`] asks the attach controller for it.
//! The request is needed only until the agent has mounted the disk: from then on its Node lists the disk as in use.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSINode, StorageClass};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Code;
use trellis_apiserver::ops::WriteOptions;
use trellis_base::agents::AgentError;
use trellis_base::reader;
use trellis_controllers::reconcile::Item;
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::storage::csi::{self, Assignment, TRANSFER_NODE};
use trellis_model::{Resource, node_affinity, storage};
use trellis_proto::patience::stretched;
use trellis_store::Store;

use super::agent::Detail;
use super::snapshot::{node_of_pod, running_users};
use super::{Refusal, Volume, VolumeError, VolumeOps, claim_name, claim_of};

/// For a driver that has not reported an error.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(120);
/// Long enough for a failover.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// A request that is this old was left behind by a member that has stopped.
const REQUEST_LIFETIME: Duration = Duration::from_secs(300);

/// A volume whose node is known. A disk stays there until this is dropped, unless a Pod needs it elsewhere.
pub(super) struct Opened {
    pub volume: Volume,
    _request: Option<Request>,
}

/// One operation's [`TRANSFER_NODE`]. Dropping it removes the annotation.
struct Request {
    ops: VolumeOps,
    volume: String,
    id: String,
}

impl Drop for Request {
    fn drop(&mut self) {
        let ops = self.ops.clone();
        let volume = std::mem::take(&mut self.volume);
        let id = std::mem::take(&mut self.id);
        tokio::spawn(async move { ops.withdraw(&volume, &id).await });
    }
}

impl VolumeOps {
    /// Has a disk mounted on a node, which is `preferred` if there is a choice. A local volume needs nothing.
    pub(super) async fn open(&self, volume: Volume, preferred: Option<&str>) -> Result<Opened, VolumeError> {
        if !is_disk(&volume) {
            return Ok(Opened { volume, _request: None });
        }
        let id = trellis_proto::client::request_id();
        let request = Request { ops: self.clone(), volume: volume.name().to_owned(), id };
        let deadline = Instant::now() + ATTACH_TIMEOUT;
        let mut failing_since = None;
        let mut last_error = VolumeError::from(Refusal::NotMounted(request.volume.clone()));
        loop {
            last_error = match timeout_at(deadline, self.try_open(&request, preferred)).await {
                Ok(Ok(volume)) => return Ok(Opened { volume, _request: Some(request) }),
                Ok(Err(error)) => error,
                Err(_) => return Err(last_error),
            };
            failing_since = (!is_attaching(&last_error)).then(|| failing_since.unwrap_or_else(Instant::now));
            let keeps_failing = failing_since.is_some_and(|since| since.elapsed() >= stretched(FAILURE_TIMEOUT));
            if keeps_failing || Instant::now() >= deadline {
                return Err(last_error);
            }
            sleep(POLL_PERIOD).await;
        }
    }

    async fn try_open(&self, request: &Request, preferred: Option<&str>) -> Result<Volume, VolumeError> {
        let store = self.ops().store();
        let mut volume = self.transferable(&request.volume)?;
        let pods = pods_of(store, &volume);
        let pod_nodes: Vec<&str> = pods.iter().filter_map(|pod| node_of_pod(&pod.object)).collect();
        let node = choose_node(&volume, &hosts(store, &volume), &pod_nodes, preferred)?;
        let value = format!("{node}/{}", request.id);
        if !pod_nodes.contains(&node.as_str()) && csi::transfer_node(&volume.object) != Some(&node) {
            self.transact(|transaction| {
                let current = self.transferable(&request.volume)?;
                Ok(transaction.update(&current, |object| set_request(object, &value))?)
            })
            .await?;
        }
        set_request(&mut volume.object, &value);
        self.measure(&node, &volume, Detail::Existence).await?;
        Ok(volume)
    }

    async fn withdraw(&self, name: &str, id: &str) {
        let withdrawn = self.transact(|transaction| {
            let volume = reader::get::<PersistentVolume>(self.ops().store(), "", name);
            match volume.filter(|volume| request_id(&volume.object) == Some(id)) {
                Some(volume) => Ok(transaction.update(&volume, csi::end_transfer)?),
                None => Ok(()),
            }
        });
        if let Err(error) = withdrawn.await {
            tracing::warn!(volume = name, %error, "cannot withdraw the request for a CSI volume; it will expire");
        }
    }

    /// Whether only a transfer on `node` keeps the disk from a Pod.
    pub fn is_needed_elsewhere(&self, name: &str, node: &str) -> bool {
        let store = self.ops().store();
        let Some(volume) = reader::get::<PersistentVolume>(store, "", name) else { return false };
        let mut pods = pods_of(store, &volume);
        pods.retain(|pod| !pod.deleting());
        let has_pod_here = pods.iter().any(|pod| node_of_pod(&pod.object) == Some(node));
        csi::is_single_node(&volume.object) && !pods.is_empty() && !has_pod_here
    }

    pub(super) fn advice_for_full_disk(&self, disk: &Volume) -> &'static str {
        let class = reader::get::<StorageClass>(self.ops().store(), "", storage::volume_class(&disk.object));
        if class.is_some_and(|class| class.object.allow_volume_expansion == Some(true)) {
            "expand the claim"
        } else {
            "its StorageClass does not allow expansion, so delete files from it"
        }
    }

    /// Says why a write has filled a disk. Other errors, and those of local volumes, stay as they are.
    pub(super) fn explain_full_disk(&self, volume: &Volume, error: VolumeError) -> VolumeError {
        if !is_disk(volume) || !error.is_disk_full() {
            return error;
        }
        Refusal::DiskFilled { claim: claim_name(volume), advice: self.advice_for_full_disk(volume) }.into()
    }

    /// The nodes besides `node` that may have the disk mounted.
    pub(super) fn other_users(&self, volume: &Volume, node: &str) -> Vec<String> {
        let hosts = hosts(self.ops().store(), volume);
        hosts.into_iter().filter(|host| host.uses_disk && host.name != node).map(|host| host.name).collect()
    }

    /// Stops the Pods on those nodes that a controller will replace.
    pub(super) async fn stop_users_on(&self, volume: &Volume, nodes: &[String]) -> Result<(), VolumeError> {
        for pod in pods_of(self.ops().store(), volume) {
            let is_there = nodes.iter().any(|node| node_of_pod(&pod.object) == Some(node));
            // A Pod that cannot mount the disk stays pending.
            let has_started =
                pod.object.status.as_ref().is_some_and(|status| status.phase.as_deref() != Some("Pending"));
            if is_there && has_started && pod.controller().is_some() && !pod.deleting() {
                self.stop_pod(&pod, true, &WriteOptions::default()).await?;
            }
        }
        Ok(())
    }
}

/// Removes the requests of members that have stopped. Runs on the leader.
pub(super) async fn expire_requests(ops: &VolumeOps) {
    let store = ops.ops().store();
    let mut first_seen: BTreeMap<(String, String), Instant> = BTreeMap::new();
    loop {
        let change = reader::next_change(store, Resource::PersistentVolume);
        let earlier = std::mem::take(&mut first_seen);
        for volume in reader::list::<PersistentVolume>(store, None, TRANSFER_NODE) {
            let Some(id) = request_id(&volume.object) else { continue };
            let key = (volume.name().to_owned(), id.to_owned());
            let since = earlier.get(&key).copied().unwrap_or_else(Instant::now);
            if since.elapsed() >= REQUEST_LIFETIME {
                ops.withdraw(volume.name(), id).await;
            }
            first_seen.insert(key, since);
        }
        sleep(FAILURE_TIMEOUT).await;
        if first_seen.is_empty() {
            change.await;
        }
    }
}

pub(super) fn is_disk(volume: &Volume) -> bool {
    csi::source(&volume.object).is_some()
}

/// A restore's new disk already names the claim, whose Pods still use another volume.
fn pods_of(store: &Store, disk: &Volume) -> Vec<Item<Pod>> {
    let Some((namespace, name)) = claim_of(disk) else { return Vec::new() };
    let claim = reader::get::<PersistentVolumeClaim>(store, &namespace, &name);
    let bound_to = claim.as_ref().and_then(|claim| storage::volume_name(&claim.object));
    if bound_to.is_some_and(|volume| volume != disk.name()) {
        return Vec::new();
    }
    running_users(store, std::slice::from_ref(disk))
}

fn is_attaching(error: &VolumeError) -> bool {
    matches!(error, VolumeError::Agent(AgentError::Replied(status)) if status.code() == Code::Aborted)
}

fn request_id(volume: &PersistentVolume) -> Option<&str> {
    let (_, id) = volume.metadata.annotations.as_ref()?.get(TRANSFER_NODE)?.split_once('/')?;
    Some(id)
}

fn set_request(volume: &mut PersistentVolume, value: &str) {
    volume.metadata.annotations.get_or_insert_default().insert(TRANSFER_NODE.to_owned(), value.to_owned());
}

pub(super) fn has_driver(store: &Store, node: &str, driver: &str) -> bool {
    let registered = reader::get::<CSINode>(store, "", node);
    registered.is_some_and(|found| found.object.spec.drivers.iter().any(|entry| entry.name == driver))
}

pub(super) fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
}

/// A node, as far as it matters for one disk.
#[derive(Debug, Clone, Default)]
struct Host {
    name: String,
    is_ready: bool,
    is_capable: bool,
    is_cordoned: bool,
    /// It has the driver, and matches the disk's node affinity.
    reaches_disk: bool,
    uses_disk: bool,
}

fn hosts(store: &Store, volume: &Volume) -> Vec<Host> {
    let Some(source) = csi::source(&volume.object) else { return Vec::new() };
    let unique_name = csi::unique_name(&source.driver, &source.volume_handle);
    let affinity = volume.object.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let describe = |node: &Item<Node>| {
        let labels = node.object.metadata.labels.clone().unwrap_or_default();
        let matches = affinity.is_none_or(|selector| node_affinity::selector_matches(selector, node.name(), &labels));
        Host {
            name: node.name().to_owned(),
            is_ready: reader::is_ready(&node.object),
            is_capable: Capabilities::of_node(&node.object).contains(Capability::CsiTransfer),
            is_cordoned: is_cordoned(&node.object),
            reaches_disk: matches && has_driver(store, node.name(), &source.driver),
            uses_disk: csi::volumes_in_use(&node.object).contains(&unique_name),
        }
    };
    reader::list::<Node>(store, None, "").iter().map(describe).collect()
}

/// A transfer never moves a disk: it goes where the disk is, or where a Pod is about to take it.
fn choose_node(
    volume: &Volume,
    hosts: &[Host],
    pod_nodes: &[&str],
    preferred: Option<&str>,
) -> Result<String, Refusal> {
    let has_pod = |host: &Host| pod_nodes.contains(&host.name.as_str());
    let chosen = match Assignment::of(&volume.object) {
        Some(Assignment { node, .. }) => {
            hosts.iter().find(|host| host.name == node).ok_or(Refusal::NoSuchNode(node))?
        }
        None => {
            let usable = hosts.iter().filter(|host| host.is_ready && host.reaches_disk);
            let best = usable.max_by_key(|host| {
                let name = Some(host.name.as_str());
                let is_requested = name == csi::transfer_node(&volume.object);
                (has_pod(host), host.is_capable, host.uses_disk, is_requested, name == preferred, !host.is_cordoned)
            });
            let driver = csi::source(&volume.object).map(|source| source.driver.clone());
            best.ok_or_else(|| Refusal::NoDriver(driver.unwrap_or_default()))?
        }
    };
    if !chosen.is_ready {
        return Err(Refusal::NotReady(chosen.name.clone()));
    }
    if !chosen.is_capable {
        return Err(Refusal::Outdated(chosen.name.clone()));
    }
    Ok(chosen.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(name: &str) -> Host {
        Host { name: name.to_owned(), is_ready: true, is_capable: true, reaches_disk: true, ..Host::default() }
    }

    #[test]
    fn a_transfer_goes_to_the_disks_node_then_to_its_pod_and_else_to_any_node_with_the_driver() {
        let mut volume = Volume { revision: 1, object: PersistentVolume::default() };
        let hosts =
            [host("a"), host("b"), Host { reaches_disk: false, ..host("c") }, Host { is_ready: false, ..host("d") }];
        assert_eq!(choose_node(&volume, &hosts, &[], Some("a")), Ok("a".to_owned()));
        assert_eq!(choose_node(&volume, &hosts, &[], Some("c")), Ok("b".to_owned()));
        assert_eq!(choose_node(&volume, &hosts, &["a"], Some("b")), Ok("a".to_owned()));
        assert_eq!(choose_node(&volume, &hosts[2..], &[], None), Err(Refusal::NoDriver(String::new())));

        csi::assign(&mut volume.object, Some(&Assignment::new("b", 1)));
        assert_eq!(choose_node(&volume, &hosts, &["a"], None), Ok("b".to_owned()));
        let outdated = [Host { is_capable: false, ..host("b") }];
        assert_eq!(choose_node(&volume, &outdated, &[], None), Err(Refusal::Outdated("b".to_owned())));
        csi::assign(&mut volume.object, Some(&Assignment::new("d", 2)));
        assert_eq!(choose_node(&volume, &hosts, &["a"], None), Err(Refusal::NotReady("d".to_owned())));
    }
}
