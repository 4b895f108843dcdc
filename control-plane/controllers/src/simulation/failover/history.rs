//! A seeded history: a cluster, its workloads, and the faults that hit it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

use super::app::{App, Behavior, Traits};
use super::changes::Change;

/// The longest that a shutdown waits for replacements.
pub(super) const SHUTDOWN_WAIT: Duration = Duration::from_secs(20);
pub(super) const FENCE: Duration = Duration::from_secs(15);
/// No toleration runs out on a node whose faults add up to less.
const BRIEF: Duration = Duration::from_secs(250);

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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Versions {
    Current,
    /// They ignore `StartAllowed`, and restart a stopped Job's Pod without the control plane.
    OldAgents,
}

#[derive(Debug)]
pub(super) struct History {
    pub nodes: usize,
    pub apps: BTreeMap<App, Traits>,
    /// A site's power cut is one fault with an incident on each node.
    pub faults: u32,
    pub incidents: Vec<Incident>,
    pub versions: Versions,
    pub start_delay: Duration,
    /// What a user does to one of the apps meanwhile.
    pub changes: Vec<Change>,
    /// The manifests hide the `Recreate` strategy and the data in an `emptyDir`, so every replica is replaced early, as
    /// in release 0.9.0. This tests the checks.
    pub is_disguised: bool,
}

fn about(rng: &mut StdRng, seconds: &[u64]) -> Duration {
    Duration::from_secs(seconds.choose(rng).unwrap() * rng.random_range(80..=120) / 100)
}

fn choose_apps(rng: &mut StdRng) -> BTreeMap<App, Traits> {
    use App::*;
    let common: &[&[App]] =
        &[&[Single], &[Recreate], &[Recreate], &[Single, Companion], &[Recreate, Companion], &[Important, Filler]];
    let other = [Single, Pinned, LocalVolume, HostData, Stateful, Fenced, Job, Replicated, Replicated, Quorum];
    let mut apps = common.choose(rng).unwrap().to_vec();
    apps.push(*other.choose(rng).unwrap());
    apps.into_iter().map(|app| (app, choose_traits(app, rng))).collect()
}

fn choose_traits(app: App, rng: &mut StdRng) -> Traits {
    use Behavior::*;
    if !matches!(app, App::Single | App::Recreate | App::Replicated) {
        return Traits::default();
    }
    let behaviors: &[Behavior] =
        if app == App::Replicated { &[Works] } else { &[Works, Works, Works, Works, Crashes, Crashes, Hangs] };
    let elsewhere = *behaviors.choose(rng).unwrap();
    let budget = *[None, None, None, Some(0), Some(0), Some(1)].choose(rng).unwrap();
    Traits { lacks_probe: elsewhere != Hangs && rng.random_bool(0.3), elsewhere, budget }
}

impl History {
    pub fn generate(seed: u64) -> Self {
        use {Fault::*, Versions::*};
        let rng = &mut StdRng::seed_from_u64(seed);
        let nodes = *[2, 3, 3, 3, 4, 5, 6, 7].choose(rng).unwrap();
        let mut apps = choose_apps(rng);
        let (mut faults, mut incidents, mut at) = (0, Vec::new(), Duration::from_secs(1));
        let lengths: &[u64] = if rng.random_bool(0.6) { &[4, 10, 30, 70] } else { &[4, 30, 90, 200, 500, 800] };
        for _ in 0..rng.random_range(2..=4) {
            let kinds = [
                PowerCut,
                PowerCut,
                PowerCut,
                Reboot,
                Reboot,
                Reboot,
                Partition,
                Silence,
                FailedDisk,
                Drain,
                LeaderChange,
            ];
            let fault = *kinds.choose(rng).unwrap();
            let first = if rng.random_bool(0.4) { 0 } else { rng.random_range(0..nodes) };
            let hit = if fault == PowerCut && rng.random_bool(0.15) { 0..nodes } else { first..first + 1 };
            for node in hit {
                let wait = if fault == Reboot { SHUTDOWN_WAIT } else { Duration::ZERO };
                let end = at + wait + about(rng, lengths);
                incidents.push(Incident { fault, node, during: at..end });
                if fault == Reboot && rng.random_bool(0.3) {
                    // The link to the control plane comes up late.
                    incidents.push(Incident { fault: Partition, node, during: end..end + about(rng, &[30]) });
                    faults += 1;
                }
            }
            faults += 1;
            at += about(rng, &[0, 3, 10, 30, 70, 300]);
        }
        let versions = *[Current, Current, Current, Current, Current, Current, Current, OldAgents].choose(rng).unwrap();
        // The controller does not rely on an outdated agent to fence.
        let versions = if apps.contains_key(&App::Fenced) { Current } else { versions };
        let start_delay = about(rng, &[0, 0, 5]);
        let mut changes = Vec::new();
        let further = [App::Rolling, App::HostPort, App::LocalDatabase, App::NetworkDatabase, App::NetworkSet];
        if rng.random_bool(0.6) {
            let app = *further.choose(rng).unwrap();
            apps.insert(app, Traits::default());
            changes = Change::generate(app, &incidents, rng);
        }
        if rng.random_bool(0.4) {
            apps.insert(*[App::Notes, App::NfsDatabase].choose(rng).unwrap(), Traits::default());
        }
        // A node whose Pods have been evicted boots before its link to the control plane is up.
        let is_long = |cut: &&Incident| cut.fault == PowerCut && cut.during.end - cut.during.start > BRIEF;
        if let Some(cut) = incidents.iter().find(is_long)
            && rng.random_bool(0.5)
        {
            let during = cut.during.end..cut.during.end + about(rng, &[30]);
            incidents.push(Incident { fault: Partition, node: cut.node, during });
            faults += 1;
        }
        Self { nodes, apps, faults, incidents, versions, start_delay, changes, is_disguised: false }
    }

    pub(crate) fn traits(&self, app: App) -> Traits {
        self.apps[&app]
    }

    pub fn is_changed(&self, app: App) -> bool {
        self.changes.iter().any(|change| change.app == app)
    }

    /// The app that `Companion` must be near.
    pub(crate) fn partner(&self) -> App {
        if self.apps.contains_key(&App::Single) { App::Single } else { App::Recreate }
    }

    /// The times at which a fault begins or ends.
    pub(crate) fn edges(&self) -> impl Iterator<Item = Duration> {
        self.incidents.iter().flat_map(|incident| [incident.during.start, incident.during.end])
    }

    pub(crate) fn includes(&self, fault: Fault) -> bool {
        self.incidents.iter().any(|incident| incident.fault == fault)
    }

    pub(crate) fn is_troubled(&self, node: usize, at: Duration) -> bool {
        self.on(node).any(|incident| incident.during.contains(&at))
    }

    pub(crate) fn count_troubled(&self, at: Duration) -> usize {
        (0..self.nodes).filter(|node| self.is_troubled(*node, at)).count()
    }

    pub fn on(&self, node: usize) -> impl Iterator<Item = &Incident> {
        self.incidents.iter().filter(move |incident| incident.node == node && incident.fault != Fault::LeaderChange)
    }

    pub fn has(&self, fault: Fault, node: usize, at: Duration) -> bool {
        self.on(node).any(|incident| incident.fault == fault && incident.during.contains(&at))
    }

    /// A node that returns from a partition with a silent agent cannot be told from one that has rebooted, so its Pods
    /// get no traffic. Kubernetes sends them traffic for the rest of its 50 s.
    pub(crate) fn looks_rebooted(&self, at: Duration) -> bool {
        let mut partitions = self.incidents.iter().filter(|incident| incident.fault == Fault::Partition);
        partitions.any(|cut| {
            cut.during.end <= at && [cut.during.end, at].iter().all(|at| self.has(Fault::Silence, cut.node, *at))
        })
    }

    /// Whether no toleration can run out on the node, and it is not drained.
    pub(crate) fn is_brief(&self, node: usize, ignored: Option<Fault>) -> bool {
        let counted = self.on(node).filter(|incident| Some(incident.fault) != ignored);
        let total: Duration = counted.map(|incident| incident.during.end - incident.during.start).sum();
        total < BRIEF && self.on(node).all(|incident| incident.fault != Fault::Drain)
    }

    pub(crate) fn are_all_brief(&self) -> bool {
        (0..self.nodes).all(|node| self.is_brief(node, None))
    }
}
