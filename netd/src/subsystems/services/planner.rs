//! Holds the desired Service table and turns changes into transactions of proportional size. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::frontends::{Action, Claim, Exposure, Frontend, Target};
use super::ruleset::{self, Rendered, SharedChain};
use crate::kernel::family::{Address, derive_default};
use crate::kernel::table::{Chain, Element, Snapshot, Update};

/// Who claims a frontend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner<A: Address = Ipv4Addr> {
    /// By key.
    Service(String),
    /// By address.
    Pod(A),
}

/// A claim as stored under its frontend.
struct Candidate<A: Address> {
    rank: (Exposure, i64),
    owner: Owner<A>,
    target: Target<A>,
}

pub(super) struct Planner<A: Address = Ipv4Addr> {
    claimed: BTreeMap<Owner<A>, Vec<Frontend<A>>>,
    candidates: BTreeMap<Frontend<A>, Vec<Candidate<A>>>,
    /// Frontends whose candidates changed since the last update.
    changed: BTreeSet<Frontend<A>>,
    /// The winning target of each frontend, with its endpoints in slot order.
    active: BTreeMap<Frontend<A>, Target<A>>,
    /// Frontends that lost a serving endpoint. If it got no new flows, that changes nothing in the table.
    drained: BTreeSet<Frontend<A>>,
    /// How many frontends use each chain.
    chains: BTreeMap<SharedChain<A>, usize>,
    base: Vec<Chain<A>>,
    pods: BTreeSet<A>,
    pending: Update<A>,
}

derive_default!(Planner { claimed, candidates, changed, active, drained, chains, base, pods, pending });

impl<A: Address> Planner<A> {
    /// Replaces all claims of one owner.
    pub(super) fn set_claims(&mut self, owner: &Owner<A>, claims: Vec<Claim<A>>) {
        for frontend in self.claimed.remove(owner).unwrap_or_default() {
            if let Some(candidates) = self.candidates.get_mut(&frontend) {
                candidates.retain(|candidate| candidate.owner != *owner);
            }
            self.changed.insert(frontend);
        }
        if !claims.is_empty() {
            self.claimed.insert(owner.clone(), claims.iter().map(|claim| claim.frontend).collect());
        }
        for Claim { frontend, rank, target } in claims {
            // Nearly every frontend has exactly one candidate.
            let candidates = self.candidates.entry(frontend).or_insert_with(|| Vec::with_capacity(1));
            candidates.push(Candidate { rank, owner: owner.clone(), target });
            self.changed.insert(frontend);
        }
    }

    /// Call at most once per update.
    pub(super) fn set_base(&mut self, base: Vec<Chain<A>>) {
        self.pending.write_chains.extend(base.iter().filter(|chain| !self.base.contains(chain)).cloned());
        self.base = base;
    }

    /// Sets the addresses of the local Pods. Call at most once per update.
    pub(super) fn set_pods(&mut self, pods: BTreeSet<A>) {
        self.pending.remove.extend(self.pods.difference(&pods).copied().map(ruleset::hairpin));
        self.pending.add.extend(pods.difference(&self.pods).copied().map(ruleset::hairpin));
        self.pods = pods;
    }

    /// The transaction for everything that was set since the last call.
    pub(super) fn take_update(&mut self) -> Update<A> {
        let mut update = std::mem::take(&mut self.pending);
        let mut released = Vec::new();
        for frontend in std::mem::take(&mut self.changed) {
            let old = self.active.remove(&frontend);
            let new = self.winner(frontend).map(|target| in_slot_order(target, old.as_ref()));
            if old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| !old.serving.is_subset(&new.serving)) {
                self.drained.insert(frontend);
            }
            if old != new {
                let [before, after] = [&old, &new]
                    .map(|target| target.as_ref().map_or_else(Rendered::default, |t| ruleset::render(frontend, t)));
                for chain in after.chains {
                    let users = self.chains.entry(chain.clone()).or_default();
                    update.write_chains.extend((*users == 0).then(|| chain.chain()));
                    *users += 1;
                }
                released.extend(before.chains);
                diff(&before.elements.into_iter().collect(), &after.elements.into_iter().collect(), &mut update);
            }
            self.active.extend(new.map(|target| (frontend, target)));
        }
        // Last, so that a chain that moves from one frontend to another stays in place.
        for chain in released {
            match self.chains.get_mut(&chain) {
                Some(users) if *users > 1 => *users -= 1,
                _ => {
                    self.chains.remove(&chain);
                    update.delete_chains.push(chain.name());
                }
            }
        }
        update
    }

    /// The frontends that lost a serving endpoint since the last call.
    pub(super) fn take_drained(&mut self) -> BTreeSet<Frontend<A>> {
        std::mem::take(&mut self.drained)
    }

    fn winner(&mut self, frontend: Frontend<A>) -> Option<Target<A>> {
        let candidates = self.candidates.get(&frontend)?.iter();
        let winner = candidates.min_by(|a, b| (a.rank, &a.owner).cmp(&(b.rank, &b.owner))).map(|c| c.target.clone());
        if winner.is_none() {
            self.candidates.remove(&frontend);
        }
        winner
    }

    /// The transaction that turns whatever the kernel has into the desired table. Where possible it
    /// keeps the table, and with it the affinity map.
    pub(super) fn repair(&self, found: Option<&Snapshot>) -> Update<A> {
        let chains: Vec<Chain<A>> =
            self.base.iter().cloned().chain(self.chains.keys().map(SharedChain::chain)).collect();
        let usable = found.filter(|found| {
            let hook_fits =
                |chain: &Chain<A>| found.chains.get(&chain.name).is_none_or(|(hook, _)| *hook == chain.hook);
            found.has_layout(&ruleset::sets::<A>()) && chains.iter().all(hook_fits)
        });
        let empty = Snapshot::default();
        let mut update = match usable {
            Some(_) => Update::default(),
            None => Update { reset: true, add_sets: ruleset::sets::<A>(), ..Update::default() },
        };
        let found = usable.unwrap_or(&empty);
        let names: BTreeSet<&String> = chains.iter().map(|chain| &chain.name).collect();
        update.delete_chains = found.chains.keys().filter(|name| !names.contains(name)).cloned().collect();
        let differs = |chain: &Chain<A>| found.chains.get(&chain.name).is_none_or(|(_, tags)| *tags != chain.tags());
        update.write_chains = chains.into_iter().filter(differs).collect();
        let elements = self.active.iter().flat_map(|(frontend, target)| ruleset::render(*frontend, target).elements);
        let elements = elements.chain(self.pods.iter().copied().map(ruleset::hairpin)).collect();
        diff(&found.elements, &elements, &mut update);
        update
    }

    /// Without those of another proxy, whose flows are not netd's to delete.
    pub(super) fn frontends(&self) -> impl Iterator<Item = Frontend<A>> {
        self.active.iter().filter(|(_, target)| target.any != Some(Action::Pass)).map(|(frontend, _)| *frontend)
    }

    /// Whether a UDP flow or a TCP handshake may stay with this endpoint.
    pub(super) fn is_serving(&self, frontend: Frontend<A>, endpoint: A::Socket) -> bool {
        self.active.get(&frontend).is_some_and(|target| target.serving.contains(&endpoint))
    }

    pub(super) fn is_sticky(&self, frontend: Frontend<A>) -> bool {
        self.active.get(&frontend).is_some_and(|target| target.affinity_seconds.is_some())
    }

    /// The endpoints that a client's new connection can go to; `None` if the table leaves it alone.
    pub(super) fn endpoints(&self, frontend: Frontend<A>, internal_client: bool) -> Option<&[A::Socket]> {
        let target = self.active.get(&frontend)?;
        match target.internal.as_ref().filter(|_| internal_client).or(target.any.as_ref())? {
            Action::Forward(endpoints) => Some(endpoints),
            Action::Reject | Action::Drop => Some(&[]),
            Action::Pass => None,
        }
    }
}

fn diff<A: Address>(old: &BTreeSet<Element>, new: &BTreeSet<Element>, update: &mut Update<A>) {
    update.remove.extend(old.difference(new).cloned());
    update.add.extend(new.difference(old).cloned());
}

/// Reorders the endpoints of `new` so that as many as possible keep the slot that they have in `old`.
fn in_slot_order<A: Address>(mut new: Target<A>, old: Option<&Target<A>>) -> Target<A> {
    let Some(old) = old else { return new };
    for pair in [(&mut new.any, &old.any), (&mut new.internal, &old.internal)] {
        let (Some(Action::Forward(endpoints)), Some(Action::Forward(slots))) = pair else { continue };
        let mut unplaced: BTreeSet<A::Socket> = endpoints.iter().copied().collect();
        let kept: Vec<_> =
            (0..endpoints.len()).map(|slot| slots.get(slot).and_then(|old| unplaced.take(old))).collect();
        *endpoints = kept.into_iter().filter_map(|kept| kept.or_else(|| unplaced.pop_first())).collect();
    }
    new
}
