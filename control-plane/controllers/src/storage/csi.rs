//! What CSI drivers and external provisioners require of a Pod's node.

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass};
use trellis_model::Quantity;
use trellis_model::selector::LabelSelector;
use trellis_model::storage::{self, SELECTED_NODE, csi};

use super::{Claim, volume_of};
use crate::reconcile::{Cache, Item, PodSummary};

/// A claim that counts against a driver's limit of volumes per node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DriverClaim {
    driver: String,
    namespace: String,
    name: String,
}

/// How many Pods on a node use each such claim.
pub type DriverClaims = HashMap<DriverClaim, u32>;

/// The Pod's claims that have or will get a volume of a driver, without duplicates.
pub(super) fn driver_claims(cache: &Cache, pod: &Item<PodSummary>) -> Vec<DriverClaim> {
    let with_driver = pod.object.claim_names().filter_map(|name| {
        let claim = cache.get::<PersistentVolumeClaim>(pod.namespace(), name)?;
        let driver = match volume_of(cache, claim) {
            Some(volume) => &csi::source(&volume.object)?.driver,
            None => &cache.get::<StorageClass>("", storage::claim_class(&claim.object)?)?.object.provisioner,
        };
        let claim =
            DriverClaim { driver: driver.clone(), namespace: pod.namespace().to_owned(), name: name.to_owned() };
        csi::is_external_provisioner(driver).then_some(claim)
    });
    let mut claims: Vec<_> = with_driver.collect();
    claims.sort();
    claims.dedup();
    claims
}

/// For each driver that a Pod needs, the nodes that have it, with their limits.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Drivers(BTreeMap<String, BTreeMap<String, Option<usize>>>);

impl Drivers {
    /// O(nodes).
    pub fn add(&mut self, cache: &Cache, driver: &str) {
        let nodes = cache.all::<CSINode>().filter_map(|node| {
            let entry = node.object.spec.drivers.iter().find(|entry| entry.name == driver)?;
            let limit = entry.allocatable.as_ref().and_then(|allocatable| allocatable.count?.try_into().ok());
            Some((node.name().to_owned(), limit))
        });
        self.0.entry(driver.to_owned()).or_insert_with(|| nodes.collect());
    }

    /// Adds a provisioner if it is a CSI driver. Others need nothing on the node.
    pub(crate) fn add_provisioner(&mut self, cache: &Cache, name: &str) {
        let lists_it = |node: &CSINode| node.spec.drivers.iter().any(|entry| entry.name == name);
        if cache.get::<CSIDriver>("", name).is_some() || cache.all::<CSINode>().any(|node| lists_it(&node.object)) {
            self.add(cache, name);
        }
    }

    /// Fails if the driver was added and the node lacks it.
    pub fn refusal(&self, driver: &str, node: &str) -> Option<String> {
        let is_missing = !self.0.get(driver)?.contains_key(node);
        is_missing.then(|| format!("node(s) didn't have the CSI driver {driver}"))
    }

    /// Whether `wanted` would take the node over a limit. A claim that it already has counts once.
    pub(crate) fn exceeds_limit(&self, node: &str, wanted: &[DriverClaim], present: &DriverClaims) -> bool {
        self.0.iter().any(|(driver, nodes)| {
            let Some(Some(limit)) = nodes.get(node) else { return false };
            let new = wanted.iter().filter(|claim| claim.driver == *driver && !present.contains_key(claim)).count();
            new > 0 && new + present.keys().filter(|claim| claim.driver == *driver).count() > *limit
        })
    }
}

/// The nodes that have room for the claim; `None` if its driver does not publish capacities.
pub(super) fn nodes_with_room(cache: &Cache, claim: &Claim, class: &Item<StorageClass>) -> Option<Vec<LabelSelector>> {
    let driver = cache.get::<CSIDriver>("", &class.object.provisioner)?;
    driver.object.spec.storage_capacity.filter(|tracked| *tracked)?;
    let requested = storage::requested(&claim.object);
    let of_class = cache.all::<CSIStorageCapacity>().filter(|item| item.object.storage_class_name == class.name());
    let selectors = of_class.filter_map(|item| {
        let capacity = &item.object;
        let largest = Quantity::try_from(capacity.maximum_volume_size.as_ref().or(capacity.capacity.as_ref())?).ok()?;
        LabelSelector::from_k8s(capacity.node_topology.as_ref()?).ok().filter(|_| largest >= requested)
    });
    Some(selectors.collect())
}

/// Whether a volume of the Pod is still being provisioned for this node. A provisioner that gives up removes the
/// claim's selected node.
pub(crate) fn is_provisioning(cache: &Cache, pod: &Item<PodSummary>, node: &str) -> bool {
    let mut claims = pod.object.claim_names().filter_map(|name| cache.get(pod.namespace(), name));
    claims.any(|claim: &Claim| {
        let selected = claim.object.metadata.annotations.as_ref().and_then(|all| all.get(SELECTED_NODE));
        selected.is_some_and(|name| name == node)
            && storage::claim_phase(&claim.object) == "Pending"
            && !claim.deleting()
    })
}
