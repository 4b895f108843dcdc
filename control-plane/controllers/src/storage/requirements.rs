//! What a Pod's claims require of its node.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use trellis_model::capabilities::Capabilities;
use trellis_model::node_affinity::selector_matches;
use trellis_model::resources::is_finished;
use trellis_model::storage::{claims_of, provisioned_on, requested};

use super::{Claim, Host, Unbound, Volume, bind, provision, users, volume_of, was_bound};
use crate::reconcile::{Cache, Item, Write};

/// A snapshot of a Pod's claims and their volumes. The default is that of a Pod without claims.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Requirements {
    /// Why no node will do.
    blocked: Option<String>,
    bound: Vec<(Claim, Volume)>,
    /// Smallest first, so that each leaves the larger volumes to the next.
    unbound: Vec<Unbound>,
    rivals: Vec<Rival>,
}

/// Another Pod that refers to one of the Pod's ReadWriteOncePod claims.
#[derive(Debug, Clone, PartialEq)]
pub struct Rival {
    /// Its namespace and name.
    pub pod: (Arc<str>, Arc<str>),
    /// The claim's name.
    pub claim: String,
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
        out.unbound.sort_by_key(|unbound| requested(&unbound.claim.object));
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
        self.rivals.extend(rivals(cache, pod, claim));
        if let Some(volume) = volume_of(cache, claim) {
            if let Some(state) = trellis_model::volume_move::Move::of(&volume.object) {
                return Err(format!("is being moved to node {}", state.to));
            }
            self.bound.push((claim.clone(), volume.clone()));
            return Ok(());
        }
        let unbound = Unbound::new(cache, claim);
        if was_bound(&claim.object) {
            let cause = unbound.mismatch.map(|mismatch| format!(": {mismatch}"));
            return Err(format!("has lost its volume{}", cause.unwrap_or_default()));
        }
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

    /// The Pod cannot run while one of these is on a node. The scheduler knows that, also of bindings in flight.
    pub fn rivals(&self) -> &[Rival] {
        &self.rivals
    }

    /// Why the Pod cannot run on this node.
    pub fn refusal(&self, host: Host<'_>) -> Option<String> {
        self.choose(host).err()
    }

    /// What must commit together with the Pod's binding to a node; `None` if that has a [`Requirements::refusal`].
    pub fn writes(&self, host: Host<'_>) -> Option<Vec<Write>> {
        let mut writes: Vec<Write> = self.bound.iter().map(|(claim, _)| claim.check()).collect();
        for (unbound, chosen) in self.unbound.iter().zip(self.choose(host).ok()?) {
            writes.extend(match chosen {
                Some(volume) => bind(&unbound.claim, volume),
                None => provision(&unbound.claim, &unbound.provisioner.as_ref()?.object, host.name),
            });
        }
        Some(writes)
    }

    /// For each unbound claim an existing volume, or `None` to provision one.
    fn choose(&self, host: Host<'_>) -> Result<Vec<Option<&Volume>>, String> {
        if let Some(why) = &self.blocked {
            return Err(format!("node(s) cannot run the Pod because {why}"));
        }
        for (claim, volume) in &self.bound {
            if !is_reachable(volume, host) {
                let place =
                    provisioned_on(&volume.object).map(|node| format!(" (claim {:?} is on node {node})", claim.name()));
                return Err(format!(
                    "node(s) didn't match PersistentVolume's node affinity{}",
                    place.unwrap_or_default()
                ));
            }
            check_capabilities(volume, host)?;
        }
        let mut chosen: Vec<Option<&Volume>> = Vec::new();
        for unbound in &self.unbound {
            let is_free = |volume: &Volume| chosen.iter().flatten().all(|taken| taken.name() != volume.name());
            let found = unbound.candidates.iter().find(|volume| is_free(volume) && is_reachable(volume, host));
            match found {
                Some(volume) => check_capabilities(volume, host)?,
                None => unbound.provisioning_refusal(host).map_or(Ok(()), Err)?,
            }
            chosen.push(found);
        }
        Ok(chosen)
    }
}

fn is_reachable(volume: &Volume, host: Host<'_>) -> bool {
    let required = volume.object.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    required.is_none_or(|selector| selector_matches(selector, host.name, host.labels))
}

fn check_capabilities(volume: &Volume, host: Host<'_>) -> Result<(), String> {
    match host.capabilities.missing(Capabilities::required_by_volume(&volume.object)).next() {
        Some(capability) => Err(format!("node(s) must be upgraded to support {capability}")),
        None => Ok(()),
    }
}

fn rivals(cache: &Cache, pod: &Item<Pod>, claim: &Claim) -> Vec<Rival> {
    let mut modes = claim.object.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    if !modes.any(|mode| mode == "ReadWriteOncePod") {
        return Vec::new();
    }
    let others =
        users(cache, claim).into_iter().filter(|other| other.name() != pod.name() && !is_finished(&other.object));
    others
        .map(|other| Rival { pod: (other.namespace().into(), other.name().into()), claim: claim.name().to_owned() })
        .collect()
}
