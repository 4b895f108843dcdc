#![allow(clippy::unwrap_used)]

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use trellis_model::Resource;

use crate::reconcile::{ObjectKey, Write};
use crate::simulation::{Sim, deployment};

const INTERVAL: Duration = Duration::from_millis(250);

/// Runs the controllers while no time passes, and returns how often they updated a ReplicaSet.
fn step(sim: &mut Sim) -> usize {
    let mut updates = 0;
    while sim.deliver() | sim.plan() {
        while let Some(next) = sim.pending.first() {
            let is_update = matches!(next.writes[0], Write::Update { .. });
            updates += usize::from(is_update && next.writes[0].key().kind == Resource::ReplicaSet);
            sim.commit_pending(0);
        }
    }
    updates
}

/// A Deployment whose Pods are bound, and have not started.
fn starting(replicas: i32) -> Sim {
    let mut sim = Sim::with_nodes(4);
    sim.settle();
    sim.create(deployment("web", replicas, "1m"));
    step(&mut sim);
    sim
}

fn start(sim: &mut Sim, count: usize) {
    for pod in sim.agent_work().into_iter().take(count) {
        sim.agent(&pod);
        step(sim);
    }
}

/// According to the ReplicaSet and to the Deployment.
fn ready(sim: &Sim) -> [i32; 2] {
    let set = sim.list::<ReplicaSet>().remove(0);
    [set.status.unwrap().ready_replicas, sim.get_deployment("web").status.unwrap().ready_replicas]
        .map(Option::unwrap_or_default)
}

#[test]
fn counts_are_written_once_an_interval_and_completion_at_once() {
    for seed in 0..4 {
        let (mut sim, mut rng) = (starting(40), StdRng::seed_from_u64(seed));
        let (begin, mut updates) = (sim.now.mono, 0);
        for pod in sim.agent_work() {
            sim.pass(Duration::from_millis(rng.random_range(0..60)));
            updates += step(&mut sim);
            sim.agent(&pod);
            updates += step(&mut sim);
        }
        let intervals = ((sim.now.mono - begin).as_millis() / INTERVAL.as_millis()) as usize;
        assert!((2..=intervals + 1).contains(&updates), "seed {seed}: {updates} updates in {intervals} intervals");
        assert_eq!(ready(&sim), [40, 40], "seed {seed}");
    }
}

#[test]
fn held_counts_are_written_without_another_change() {
    let mut sim = starting(8);
    start(&mut sim, 2);
    assert_eq!(ready(&sim), [0, 0]);
    sim.pass(INTERVAL);
    step(&mut sim);
    assert_eq!(ready(&sim), [2, 2]);
}

#[test]
fn a_changed_condition_a_lost_node_and_a_new_generation_do_not_wait() {
    let mut sim = starting(8);
    sim.pass(INTERVAL);
    start(&mut sim, 7);
    sim.pass(INTERVAL / 2);
    // Only the Deployment writes here, so its interval ends after the ReplicaSet's.
    sim.update::<Deployment>("default", "web", |web| web.spec.revision_history_limit = Some(3));
    step(&mut sim);
    let web = sim.get_deployment("web");
    assert_eq!(web.status.unwrap().observed_generation, web.metadata.generation);
    sim.pass(INTERVAL / 2);
    step(&mut sim);
    assert_eq!(ready(&sim), [7, 7], "it has become Available");

    sim.delete(&ObjectKey::new(Resource::Node, "", "n0"));
    step(&mut sim);
    let [set, web] = ready(&sim);
    assert!(set < 7 && web == set, "{set} and {web} are ready");
}

#[test]
fn a_rolling_update_never_waits() {
    let mut sim = starting(12);
    sim.run();
    sim.update::<Deployment>("default", "web", |web| {
        web.spec.template.spec.as_mut().unwrap().containers[0].image = Some("next".into());
    });
    step(&mut sim);
    let has_old_pods = |sim: &Sim| sim.list::<ReplicaSet>().iter().all(|set| set.status.as_ref().unwrap().replicas > 0);
    assert!(has_old_pods(&sim));
    while !sim.agent_work().is_empty() {
        start(&mut sim, 1);
    }
    assert!(!has_old_pods(&sim));
    let status = sim.get_deployment("web").status.unwrap();
    assert_eq!([status.replicas, status.updated_replicas, status.available_replicas], [Some(12); 3]);
}
