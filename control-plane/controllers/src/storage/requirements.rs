//! What a Pod's claims require of its node.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use trellis_model::node_affinity::selector_matches;
use trellis_model::storage::{csi, provisioned_on, requested};

use super::csi::{Drivers, driver_claims};
use super::{
    Claim, DriverClaim, DriverClaims, Host, Unbound, Volume, bind, clone, provision, request_provisioning, users,
    volume_of, was_bound,
};
use crate::reconcile::cache::summary::PodClaim;
use crate::reconcile::{Cache, Item, PodSummary, Write};
use crate::subject::Subject;

/// A snapshot of a Pod's claims and their volumes. The default is that of a Pod without claims.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Requirements {
    /// Why no node will do.
    blocked: Option<String>,
    bound: Vec<(Claim, Volume)>,
    /// Smallest first, so that each leaves the larger volumes to the next.
    unbound: Vec<Unbound>,
    rivals: Vec<Rival>,
    companions: Vec<(Arc<str>, Arc<str>)>,
    /// The drivers of its inline CSI volumes.
    inline_drivers: Vec<String>,
    drivers: Drivers,
    driver_claims: Vec<DriverClaim>,
}

/// Another Pod that refers to one of the Pod's ReadWriteOncePod claims.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Rival {
    /// Its namespace and name.
    pub pod: (Arc<str>, Arc<str>),
    /// The claim's name.
    pub claim: String,
}

impl Requirements {
    /// Reads the Pod's claims from the cache.
    pub fn of(cache: &Cache, pod: &Item<PodSummary>) -> Self {
        let mut out = Self::default();
        let mut seen = BTreeSet::new();
        for PodClaim { name, ephemeral } in pod.object.claims.iter().filter(|claim| seen.insert(claim.name.clone())) {
            if let Err(why) = out.add(cache, pod, name, *ephemeral) {
                return Self { blocked: Some(format!("persistentvolumeclaim {name:?} {why}")), ..Self::default() };
            }
        }
        out.unbound.sort_by_key(|unbound| requested(&unbound.claim.object));
        out.add_drivers(cache, pod);
        out
    }

    /// For a Pod that has a node: only what it takes of that node's limits.
    pub fn placed(cache: &Cache, pod: &Item<PodSummary>) -> Self {
        Self { driver_claims: driver_claims(cache, pod), ..Self::default() }
    }

    fn add_drivers(&mut self, cache: &Cache, pod: &Item<PodSummary>) {
        let volumes = pod.object.spec().into_iter().flat_map(|spec| spec.volumes.iter().flatten());
        self.inline_drivers = volumes.filter_map(|volume| Some(volume.csi.as_ref()?.driver.clone())).collect();
        let candidates = self.unbound.iter().flat_map(|unbound| &unbound.candidates);
        let persistent = self.bound.iter().map(|(_, volume)| volume).chain(candidates);
        let sources = persistent.filter_map(|volume| csi::source(&volume.object));
        for driver in sources.map(|source| &source.driver).chain(&self.inline_drivers) {
            self.drivers.add(cache, driver);
        }
        for class in self.unbound.iter().filter_map(Unbound::external_class) {
            self.drivers.add_provisioner(cache, &class.provisioner);
        }
        self.driver_claims = driver_claims(cache, pod);
    }

    fn add(&mut self, cache: &Cache, pod: &Item<PodSummary>, name: &str, ephemeral: bool) -> Result<(), String> {
        let claim = cache.get::<PersistentVolumeClaim>(pod.namespace(), name).ok_or("not found")?;
        if claim.deleting() {
            return Err("is being deleted".to_owned());
        }
        if ephemeral && claim.controller().is_none_or(|owner| owner.uid != pod.uid()) {
            return Err("was not created for this Pod".to_owned());
        }
        let is_previous_writer = |other: &&Arc<Item<PodSummary>>| {
            other.uid() != pod.uid() && Subject { pod: other, cache }.keeps_claim(name)
        };
        if let Some(writer) = users(cache, claim).into_iter().find(is_previous_writer) {
            return Err(format!("is still used by Pod {} of a deleted Recreate Deployment", writer.name()));
        }
        self.rivals.extend(rivals(cache, pod, claim));
        if let Some(volume) = volume_of(cache, claim) {
            if let Some(state) = trellis_model::volume_move::Move::of(&volume.object) {
                return Err(format!("is being moved to node {}", state.to));
            }
            if csi::source(&volume.object).is_some() && csi::is_single_node(&volume.object) {
                let others = users(cache, claim).into_iter().filter(|other| other.name() != pod.name());
                let active = others.filter(|other| other.object.is_active());
                self.companions.extend(active.map(|other| (other.namespace().into(), other.name().into())));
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
            let class = unbound.external_class().filter(|_| unbound.candidates.is_empty());
            let cause = class.map(|class| format!(": waiting for the provisioner {}", class.provisioner));
            return Err(format!("is not bound yet{}", cause.unwrap_or_default()));
        }
        self.unbound.push(unbound);
        Ok(())
    }

    /// Whether the Pod has neither claims nor inline CSI volumes.
    pub fn is_empty(&self) -> bool {
        self.blocked.is_none() && self.bound.is_empty() && self.unbound.is_empty() && self.inline_drivers.is_empty()
    }

    /// What the Pod takes of its node's limits on volumes.
    pub(crate) fn driver_claims(&self) -> &[DriverClaim] {
        &self.driver_claims
    }

    /// Whether a node that has `present` cannot take the Pod's volumes too.
    pub(crate) fn exceeds_limit(&self, node: &str, present: &DriverClaims) -> bool {
        self.drivers.exceeds_limit(node, &self.driver_claims, present)
    }

    /// Whether the Pod must wait for a clone or an external provisioner after [`Requirements::writes`].
    pub(crate) fn needs_provisioner(&self, host: Host<'_>) -> bool {
        let mut choices = self.unbound.iter().zip(self.choose(host).unwrap_or_default());
        choices.any(|(unbound, chosen)| {
            chosen.is_none() && (unbound.external_class().is_some() || unbound.source.is_some())
        })
    }

    /// The Pod cannot run while one of these is on a node. The scheduler knows that, also of bindings in flight.
    pub(crate) fn rivals(&self) -> &[Rival] {
        &self.rivals
    }

    /// The namespaces and names of the other active Pods that use one of its single-node CSI volumes.
    pub(crate) fn companions(&self) -> &[(Arc<str>, Arc<str>)] {
        &self.companions
    }

    /// Why the Pod cannot run on this node.
    pub fn refusal(&self, host: Host<'_>) -> Option<String> {
        self.choose(host).err()
    }

    /// What must commit together with the Pod's binding to a node; `None` if that has a [`Requirements::refusal`].
    pub fn writes(&self, host: Host<'_>) -> Option<Vec<Write>> {
        let mut writes: Vec<Write> = self.bound.iter().map(|(claim, _)| claim.check()).collect();
        for (unbound, chosen) in self.unbound.iter().zip(self.choose(host).ok()?) {
            match (chosen, unbound.external_class()) {
                (Some(volume), _) => writes.extend(bind(&unbound.claim, volume)),
                (None, Some(class)) => writes.push(request_provisioning(&unbound.claim, class, Some(host.name))),
                (None, None) if unbound.source.is_some() => writes.push(clone::choose_node(&unbound.claim, host.name)),
                (None, None) => {
                    writes.extend(provision(&unbound.claim, &unbound.provisioner.as_ref()?.object, host.name));
                }
            }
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
        }
        let mut chosen: Vec<Option<&Volume>> = Vec::new();
        for unbound in &self.unbound {
            let is_free = |volume: &Volume| chosen.iter().flatten().all(|taken| taken.name() != volume.name());
            let found = unbound.candidates.iter().find(|volume| is_free(volume) && is_reachable(volume, host));
            if found.is_none() {
                unbound.provisioning_refusal(host).map_or(Ok(()), Err)?;
            }
            chosen.push(found);
        }
        let volumes = self.bound.iter().map(|(_, volume)| volume).chain(chosen.iter().flatten().copied());
        let existing = volumes.filter_map(|volume| Some(&csi::source(&volume.object)?.driver));
        let unmatched = self.unbound.iter().zip(&chosen).filter(|(_, found)| found.is_none());
        let provisioners = unmatched.filter_map(|(unbound, _)| Some(&unbound.external_class()?.provisioner));
        let mut drivers = existing.chain(provisioners).chain(&self.inline_drivers);
        if let Some(why) = drivers.find_map(|driver| self.drivers.refusal(driver, host.name)) {
            return Err(why);
        }
        Ok(chosen)
    }
}

/// Whether the volume's node affinity allows the node.
pub(crate) fn is_reachable(volume: &Volume, host: Host<'_>) -> bool {
    let required = volume.object.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    required.is_none_or(|selector| selector_matches(selector, host.name, host.labels))
}

fn rivals(cache: &Cache, pod: &Item<PodSummary>, claim: &Claim) -> Vec<Rival> {
    let mut modes = claim.object.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    if !modes.any(|mode| mode == "ReadWriteOncePod") {
        return Vec::new();
    }
    let others =
        users(cache, claim).into_iter().filter(|other| other.name() != pod.name() && !other.object.is_finished());
    others
        .map(|other| Rival { pod: (other.namespace().into(), other.name().into()), claim: claim.name().to_owned() })
        .collect()
}
