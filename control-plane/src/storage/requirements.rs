//! What a Pod's claims require of its node.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use trellis_model::node_affinity::selector_matches;
use trellis_model::resources::is_finished;
use trellis_model::storage::{claims_of, provisioned_on};

use super::{Claim, Unbound, Volume, bind, users, volume_of};
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, Item, Write};

/// A snapshot of a Pod's claims and their volumes. The default is that of a Pod without claims.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Requirements {
    /// Why no node will do.
    blocked: Option<String>,
    bound: Vec<(Claim, Volume)>,
    unbound: Vec<Unbound>,
}

impl Requirements {
    /// Reads the Pod's claims from the cache.
    pub fn of(cache: &Cache, pod: &Item<Pod>) -> Self {
        let mut out = Self::default();
        let mut seen = BTreeSet::new();
        for (volume, name) in claims_of(&pod.object).filter(|(_, name)| seen.insert(name.clone())) {
            if let Err(why) = out.add(cache, pod, &name, volume.ephemeral.is_some()) {
                return Self { blocked: Some(format!("persistentvolumeclaim {name:?} {why}")), ..Self::default() };
            }
        }
        out
    }

    fn add(&mut self, cache: &Cache, pod: &Item<Pod>, name: &str, ephemeral: bool) -> Result<(), String> {
        let claim = cache.get::<PersistentVolumeClaim>(pod.namespace(), name).ok_or("not found")?;
        if claim.deleting() {
            return Err("is being deleted".to_owned());
        }
        if ephemeral && claim.controller().is_none_or(|owner| owner.uid != pod.uid()) {
            return Err("was not created for this Pod".to_owned());
        }
        if let Some(other) = exclusive_user(cache, claim).filter(|other| *other != pod.name()) {
            return Err(format!("has access mode ReadWriteOncePod and is used by Pod {other:?}"));
        }
        if let Some(volume) = volume_of(cache, claim) {
            self.bound.push((claim.clone(), volume.clone()));
            return Ok(());
        }
        let unbound = Unbound::new(cache, claim);
        if unbound.candidates.is_empty() && unbound.provisioner.is_none() {
            return Err(format!("is not bound: {}", unbound.explain(cache)));
        }
        if !unbound.waits_for_pod {
            return Err("is not bound yet".to_owned());
        }
        self.unbound.push(unbound);
        Ok(())
    }

    /// Whether the Pod has no claims.
    pub fn is_empty(&self) -> bool {
        self.blocked.is_none() && self.bound.is_empty() && self.unbound.is_empty()
    }

    /// Why the Pod cannot run on this node.
    pub fn refusal(&self, node: &str, labels: &BTreeMap<String, String>) -> Option<String> {
        self.choose(node, labels).err()
    }

    /// What must commit together with the Pod's binding to a node that has no [`Requirements::refusal`].
    pub fn writes(&self, node: &str, labels: &BTreeMap<String, String>) -> Vec<Write> {
        let mut writes: Vec<Write> = self.bound.iter().map(|(claim, _)| claim.check()).collect();
        for (unbound, chosen) in self.unbound.iter().zip(self.choose(node, labels).unwrap_or_default()) {
            let existing = chosen.map(|volume| bind(&unbound.claim, volume));
            writes.extend(existing.or_else(|| unbound.provision(node, labels)).into_iter().flatten());
        }
        writes
    }

    /// For each unbound claim an existing volume, or `None` to provision one.
    fn choose(&self, node: &str, labels: &BTreeMap<String, String>) -> Result<Vec<Option<&Volume>>, String> {
        if let Some(why) = &self.blocked {
            return Err(format!("node(s) cannot run the Pod because {why}"));
        }
        if let Some((claim, volume)) = self.bound.iter().find(|(_, volume)| !is_reachable(volume, node, labels)) {
            let place =
                provisioned_on(&volume.object).map(|node| format!(" (claim {:?} is on node {node})", claim.name()));
            return Err(format!("node(s) didn't match PersistentVolume's node affinity{}", place.unwrap_or_default()));
        }
        let mut chosen: Vec<Option<&Volume>> = Vec::new();
        for unbound in &self.unbound {
            let is_free = |volume: &Volume| chosen.iter().flatten().all(|taken| taken.name() != volume.name());
            let found = unbound.candidates.iter().find(|volume| is_free(volume) && is_reachable(volume, node, labels));
            if found.is_none() && !unbound.can_provision(labels) {
                return Err("node(s) didn't find available persistent volumes to bind".to_owned());
            }
            chosen.push(found);
        }
        Ok(chosen)
    }
}

fn is_reachable(volume: &Volume, node: &str, labels: &BTreeMap<String, String>) -> bool {
    let required = volume.object.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    required.is_none_or(|selector| selector_matches(selector, node, labels))
}

/// The one Pod that may use a ReadWriteOncePod claim: the one that is on a node, or else the oldest in the store.
fn exclusive_user<'a>(cache: &'a Cache, claim: &Claim) -> Option<&'a str> {
    let modes = claim.object.spec.as_ref()?.access_modes.as_ref()?;
    modes.iter().find(|mode| *mode == "ReadWriteOncePod")?;
    let active = users(cache, claim).into_iter().filter(|pod| !is_finished(&pod.object));
    let created = |pod: &Item<Pod>| pod.object.metadata.creation_timestamp.as_ref().map(|time| time.0);
    Some(active.min_by_key(|pod| (node_of(pod).is_none(), created(pod)))?.name())
}
