//! Plays a history against the controllers. The clock jumps from one deadline to the next.

use std::any::TypeId;
use std::sync::Arc;
use std::time::{Duration, Instant};

use trellis_model::capabilities::{Capabilities, Capability};

use super::app::{App, Behavior, Traits};
use super::checks::Observer;
use super::disk;
use super::history::{Fault, History, Versions};
use super::machine::Machine;
use crate::nodes::health::Signals;
use crate::nodes::leases::lease_ttl;
use crate::nodes::{GossipView, NodeInput};
use crate::reconcile::Written;
use crate::simulation::{Sim, latest_level, node};

/// Parts of the names of the controllers that take part in a failover.
const CONTROLLERS: [&str; 11] = [
    "node",
    "exclusive",
    "lost",
    "replicaset",
    "deployment",
    "statefulset",
    "job",
    "endpoint-slice",
    "persistentvolume",
    "scheduler",
    "attachdetach",
];
/// Outlasts the backoff of a flapping node.
const AFTERMATH: Duration = Duration::from_secs(150);
/// How long the controller waits for a Pod that never becomes Ready.
const TOLERATION: Duration = Duration::from_secs(300);

pub(super) struct Run<'a> {
    pub history: &'a History,
    pub sim: Sim,
    pub machines: Vec<Machine>,
    pub at: Duration,
    origin: Instant,
}

impl<'a> Run<'a> {
    pub(crate) fn play(history: &'a History) -> Observer {
        let mut run = Self::deploy(history);
        let mut observer = Observer::new(&run);
        let never_starts = |(app, traits): (&App, &Traits)| match traits.elsewhere {
            Behavior::Works => false,
            Behavior::Hangs if *app == App::Recreate => true,
            _ => !history.are_all_brief(),
        };
        let patience = if history.apps.iter().any(never_starts) { TOLERATION } else { Duration::ZERO };
        let end = history.edges().max().unwrap() + AFTERMATH + patience;
        while run.at < end {
            run.administer();
            run.step(&mut observer);
            let engine = &run.sim.engine;
            let timers = [engine.next_deadline(&run.sim.now), engine.input_deadline(TypeId::of::<NodeInput>())];
            let timers = timers.into_iter().flatten().map(|at| at - run.origin);
            let planned = history.edges().chain(history.changes.iter().map(|change| change.at));
            let deadlines = timers.chain(planned).chain(run.machines.iter().flat_map(Machine::deadlines));
            let next = deadlines.filter(|at| *at > run.at).fold(end, Duration::min);
            observer.watch(&run, next - run.at);
            run.sim.pass(next - run.at);
            run.at = next;
        }
        observer.finish(&run);
        observer
    }

    fn deploy(history: &'a History) -> Self {
        let sim = Sim::with_controllers(latest_level(), |name| CONTROLLERS.iter().any(|part| name.contains(part)));
        let mut run = Self { history, origin: sim.now.mono, sim, machines: Vec::new(), at: Duration::ZERO };
        let mut capabilities = Capabilities::supported();
        if history.versions == Versions::OldAgents {
            capabilities = capabilities.without(Capability::Baseline);
        }
        for (joining, is_spread) in [(0..1, false), (1..history.nodes, true)] {
            for machine in joining.map(Machine::new) {
                let mut node = node(&machine.name, "4", "8Gi");
                node.status.as_mut().unwrap().declared_features = Some(capabilities.names());
                node.spec.get_or_insert_default().pod_cidrs = Some(vec![format!("10.244.{}.0/24", machine.index)]);
                run.sim.create(node);
                run.machines.push(machine);
            }
            let apps = history.apps.keys().filter(|app| (**app >= App::Replicated) == is_spread);
            for manifest in apps.flat_map(|app| app.manifests(history)) {
                run.sim.apply(manifest);
                run.settle();
            }
        }
        run.step(&mut Observer::default());
        for pod in run.machines.iter_mut().flat_map(|machine| machine.pods.values_mut()) {
            pod.skip_start_delay();
        }
        run
    }

    fn administer(&mut self) {
        for change in self.history.changes.iter().filter(|change| change.at == self.at) {
            change.apply(&mut self.sim);
        }
        for incident in &self.history.incidents {
            let starts = incident.during.start == self.at;
            if incident.fault == Fault::LeaderChange && starts {
                self.sim.restart_leader();
            } else if incident.fault == Fault::Drain && (starts || incident.during.end == self.at) {
                let is_drained = self.history.has(Fault::Drain, incident.node, self.at);
                self.machines[incident.node].drain(&mut self.sim, is_drained);
            }
        }
    }

    /// Lets controllers and agents take turns until neither has anything to do.
    fn step(&mut self, observer: &mut Observer) {
        self.suffer();
        for _ in 0..100 {
            self.settle();
            observer.check_deletions(self);
            disk::attach(&mut self.sim);
            self.machines.iter_mut().for_each(|machine| machine.act(&mut self.sim, self.history, self.at));
            if !self.suffer() && !self.sim.deliver_unchecked() {
                return;
            }
        }
        panic!("never comes to rest at {:?}", self.at);
    }

    fn suffer(&mut self) -> bool {
        let changes = self.machines.iter_mut().map(|machine| machine.suffer(self.history, self.at));
        let has_changed = changes.filter(|has_changed| *has_changed).count() > 0;
        if has_changed {
            self.signal();
        }
        has_changed
    }

    /// A live agent's lease is renewed far ahead, which saves a step for each heartbeat.
    fn signal(&mut self) {
        let (mut signals, mut dead) = (Signals::default(), Vec::new());
        for machine in &self.machines {
            let renewed = machine.silent_since.unwrap_or(Duration::from_secs(86_400));
            if renewed >= self.at {
                signals.renewed.insert(machine.name.clone(), self.origin + renewed);
            }
            dead.push((machine.name.clone(), !machine.is_reachable && self.at >= renewed + lease_ttl()));
        }
        signals.gossip = Some(Arc::new(GossipView { dead: dead.into_iter().collect(), healthy: true }));
        self.sim.signal(signals);
    }

    /// [`Sim::settle`] without its checks, and without storing Events.
    fn settle(&mut self) {
        let wants_signal =
            |sim: &Sim| sim.engine.input_deadline(TypeId::of::<NodeInput>()).is_some_and(|at| at <= sim.now.mono);
        for _ in 0..1000 {
            self.sim.deliver_unchecked();
            if wants_signal(&self.sim) {
                self.signal();
            }
            let sim = &mut self.sim;
            let planned = sim.engine.poll(&sim.now);
            if planned.is_empty() && !sim.engine.is_behind() && !wants_signal(sim) {
                return;
            }
            for transaction in planned {
                if transaction.controller == "event-recorder" {
                    sim.engine.on_done(transaction.id, Written::Done(sim.engine.cache().revision()), &sim.now);
                } else {
                    sim.pending.push(transaction);
                    sim.commit_pending(0);
                }
            }
        }
        panic!("the controllers never come to rest at {:?} in {:?}", self.at, self.history);
    }
}
