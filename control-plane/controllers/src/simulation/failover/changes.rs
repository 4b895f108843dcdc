//! Rollouts, undos and scaling in the middle of a fault, and what must hold for them.

use std::time::Duration;

use k8s_openapi::api::apps::v1::Deployment;
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};

use super::app::App;
use super::checks::{Observer, Violation};
use super::history::Incident;
use super::run::Run;
use crate::simulation::Sim;

const FIRST_IMAGE: &str = "v1";
/// The controllers' time to act on a change. The next change comes later.
const REACTION: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Edit {
    Image(&'static str),
    Scale(i32),
}

#[derive(Debug)]
pub(super) struct Change {
    pub app: App,
    pub at: Duration,
    edit: Edit,
}

impl Change {
    /// The last change leaves one replica. The first happens during a fault, and the others soon after.
    pub fn generate(app: App, incidents: &[Incident], rng: &mut StdRng) -> Vec<Self> {
        use Edit::{Image, Scale};
        let mut sequences: Vec<&[Edit]> = vec![
            &[],
            &[],
            &[Image("v2")],
            &[Image("v2"), Image(FIRST_IMAGE)],
            &[Scale(0), Scale(1)],
            &[Scale(0), Image("v2"), Scale(1)],
        ];
        match app {
            App::NetworkSet => return Vec::new(),
            App::Rolling | App::HostPort => sequences.push(&[Scale(2), Scale(1)]),
            _ => {}
        }
        let during = &incidents.iter().find(|incident| incident.node == 0).unwrap_or(&incidents[0]).during;
        let mut at = Duration::from_secs(rng.random_range(during.start.as_secs()..=during.end.as_secs()));
        let mut changes = Vec::new();
        for &edit in *sequences.choose(rng).unwrap() {
            changes.push(Self { app, at, edit });
            at += Duration::from_secs(rng.random_range(1..=10));
        }
        changes
    }

    /// A scale-up or an undo, for which Kubernetes does not wait for the same ReplicaSet's terminating Pod either.
    pub(crate) fn may_overlap(&self) -> bool {
        matches!(self.edit, Edit::Scale(1..) | Edit::Image(FIRST_IMAGE))
    }

    pub fn apply(&self, sim: &mut Sim) {
        sim.update("default", &self.app.name(), |deployment: &mut Deployment| {
            let spec = &mut deployment.spec;
            match self.edit {
                Edit::Image(image) => spec.template.spec.as_mut().unwrap().containers[0].image = Some(image.into()),
                Edit::Scale(replicas) => spec.replicas = Some(replicas),
            }
        });
    }
}

impl Observer {
    /// A workload that is scaled to zero has no Pod that could run again.
    pub(super) fn check_scaling(&mut self, run: &Run<'_>, span: Duration) {
        let is_due = |change: &&Change| (run.at..run.at + span).contains(&(change.at + REACTION));
        for change in run.history.changes.iter().filter(is_due).filter(|change| change.edit == Edit::Scale(0)) {
            let are_deleted = run.pods(change.app).iter().all(|pod| pod.deleting());
            self.require(are_deleted, Violation::ScaledAwayPodKept, change.app, run);
        }
    }

    /// In the end, one Pod runs, and it has the last template.
    pub(super) fn check_last_change(&mut self, run: &Run<'_>) {
        let Some(last) = run.history.changes.last() else { return };
        let images = run.history.changes.iter().rev().filter_map(|change| match change.edit {
            Edit::Image(image) => Some(image),
            Edit::Scale(_) => None,
        });
        let wanted = images.into_iter().next().unwrap_or(FIRST_IMAGE);
        let pods = run.pods(last.app);
        let found: Vec<_> = pods.iter().map(|pod| pod.object.spec().unwrap().containers[0].image.as_deref()).collect();
        let holds = found == [Some(wanted)] && run.processes(last.app).count() == 1;
        self.require(holds, Violation::OutdatedPodRuns, last.app, run);
    }
}
