//! What must hold once the faults are over.

use std::time::Duration;

use super::app::{App, Behavior};
use super::baseline::{self, Placement, Start};
use super::checks::{Observer, Violation};
use super::history::{FENCE, Fault, History, Versions};
use super::run::Run;

/// The detection of a death, and the hold after a mass failure.
const FAILOVER: Duration = Duration::from_secs(7);
/// A replacement's stop, and the controller's next look at its original.
const HANDBACK: Duration = Duration::from_secs(4);

impl Observer {
    pub fn finish(&mut self, run: &Run<'_>) {
        let history = run.history;
        for (&app, traits) in &history.apps {
            let is_marked = run
                .pods(app)
                .iter()
                .any(|pod| pod.object.lost || pod.object.failover_paused || pod.object.start_allowed.is_some());
            self.require(!is_marked, Violation::NotRecovered, app, run);
            if traits.elsewhere == Behavior::Works || must_return(history, app) {
                self.require(run.is_available(app), Violation::NotRecovered, app, run);
            }
            if is_comparable(history, app) {
                self.compare_downtime(run, app);
            }
        }
        let runs = |app: App, wanted: &str| run.processes(app).any(|(_, uid, _)| uid == wanted);
        for (uid, (app, node)) in self.originals.clone() {
            if must_return(history, app) && history.on(node).next().is_some() {
                self.require(runs(app, &uid), Violation::OriginalNotBack, app, run);
            }
        }
        self.check_last_change(run);
        // A partner that is evicted or stopped leaves its companion behind in Kubernetes too.
        if history.apps.contains_key(&App::Companion) && history.are_all_brief() && !history.includes(Fault::FailedDisk)
        {
            let nodes = |app| run.processes(app).map(|(machine, ..)| machine.index).collect::<Vec<_>>();
            let are_together = nodes(App::Companion) == nodes(history.partner());
            self.require(are_together, Violation::AffinityBroken, App::Companion, run);
        }
    }

    fn compare_downtime(&mut self, run: &Run<'_>, app: App) {
        let history = run.history;
        let homes: Vec<usize> = self.originals.values().filter(|(of, _)| *of == app).map(|(_, node)| *node).collect();
        let fence = if app == App::Fenced { FENCE } else { Duration::ZERO };
        // A Pod with a host port is started a second time, on its own node.
        let second_move = if app == App::HostPort { HANDBACK + history.start_delay } else { Duration::ZERO };
        let allowance = (FAILOVER + history.start_delay + fence + second_move) * history.faults;
        // An exclusive original starts only after its replacement has stopped, and the next fault can fall in between.
        let handback = if app.is_recreated() || app.is_singleton() { HANDBACK } else { Duration::ZERO };
        let waiting = |extra_delay, placement| {
            let start = Start { delay: history.start_delay + extra_delay, placement };
            baseline::downtime(history, app, &homes, start, run.at)
        };
        let worst = |placement| waiting(Duration::ZERO, placement).max(waiting(handback, placement));
        let mut waiting = worst(Placement::Lucky);
        // Only a Pod that was itself placed on a troubled node is compared with one that Kubernetes places there.
        if self.downtime[&app].is_unlucky {
            waiting = waiting.max(worst(Placement::Unlucky));
        }
        let holds = self.downtime[&app].comparable <= waiting + allowance;
        self.require(holds, Violation::WorseThanWaiting, app, run);
    }
}

/// Whether the app's original Pods, with their `emptyDir` data, must run in the end. The manual lists the exceptions.
fn must_return(history: &History, app: App) -> bool {
    let traits = history.traits(app);
    // Without a probe, a replacement that is about to crash looks Ready for a moment.
    let may_be_ready = traits.elsewhere == Behavior::Works || (traits.lacks_probe && app == App::Recreate);
    let is_stopped_early = history.includes(Fault::FailedDisk);
    let is_handed_over = history.includes(Fault::Reboot) && history.versions == Versions::Current;
    let may_stay = match app {
        _ if history.is_changed(app) => true,
        App::Fenced | App::NetworkDatabase | App::NetworkSet => true,
        App::Pinned
        | App::LocalVolume
        | App::LocalDatabase
        | App::HostData
        | App::Notes
        | App::Stateful
        | App::Quorum
        | App::Job => false,
        App::Recreate | App::NfsDatabase => (is_handed_over && may_be_ready) || is_stopped_early,
        App::HostPort => is_stopped_early,
        App::Companion => !must_return(history, history.partner()),
        App::Single | App::Replicated | App::Important | App::Filler | App::Rolling => false,
    };
    history.are_all_brief() && !may_stay
}

/// The baseline knows neither room nor affinity, so it judges those apps only where it moves nothing.
fn is_comparable(history: &History, app: App) -> bool {
    match (app, history.traits(app).elsewhere) {
        _ if history.is_changed(app) => false,
        // After a shutdown, it may take until the end of the original's toleration.
        (App::Recreate, Behavior::Hangs) if history.includes(Fault::Reboot) => false,
        (_, Behavior::Crashes | Behavior::Hangs) => must_return(history, app),
        (App::Companion | App::Important | App::Filler, _) => history.are_all_brief(),
        _ => true,
    }
}
