//! The statuses that come from Pod counters: what they cost, and that they agree with the stored Pods.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, Pod, ResourceQuota};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};
use trellis_model::node_loss::is_replaced;
use trellis_model::resources::is_finished;
use trellis_model::{Resource, quota};

use crate::controllers::pods;
use crate::reconcile::builtin::is_dead;
use crate::reconcile::{ObjectKey, controller_of};
use crate::simulation::{Sim, deployment};

fn ready_since(pod: &Pod) -> &Time {
    let ready = pods::condition(pod, "Ready").filter(|condition| condition.status == "True");
    ready.unwrap().last_transition_time.as_ref().unwrap()
}

fn apply(sim: &mut Sim, kind: Resource, spec: Value) {
    let metadata = json!({"namespace": "default", "name": kind.name().to_lowercase()});
    sim.apply(json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": metadata, "spec": spec}));
}

/// A Deployment, a DaemonSet and a Job, under a quota and a disruption budget.
fn cluster(nodes: usize, replicas: i32) -> Sim {
    let mut sim = Sim::with_nodes(nodes);
    let select = |app: &str| json!({"matchLabels": {"app": app}});
    let template = |app: &str, restart: &str| {
        let spec = json!({"restartPolicy": restart, "containers": [{"name": "c", "image": "i"}]});
        json!({"metadata": {"labels": {"app": app}}, "spec": spec})
    };
    sim.create(deployment("web", replicas, "1m"));
    apply(&mut sim, Resource::DaemonSet, json!({"selector": select("log"), "template": template("log", "Always")}));
    let job = json!({"parallelism": nodes, "backoffLimit": 100, "template": template("job", "Never")});
    apply(&mut sim, Resource::Job, job);
    apply(&mut sim, Resource::PodDisruptionBudget, json!({"selector": select("web"), "minAvailable": 1}));
    sim.settle();
    apply(&mut sim, Resource::ResourceQuota, json!({"hard": {"pods": "5000", "count/pods": "5000"}}));
    sim.settle();
    sim
}

#[test]
fn long_test_a_status_change_costs_the_same_reads_with_100_and_1000_replicas() {
    let reads = |nodes, replicas| {
        let mut sim = cluster(nodes, replicas);
        let waiting = sim.agent_work();
        assert_eq!(waiting.len(), usize::try_from(replicas).unwrap() + 2 * nodes);
        let reads = ["web", "daemonset", "job"].map(|workload| {
            // Counts that follow another write closely would be planned twice.
            sim.pass(Duration::from_secs(1));
            sim.settle();
            let before = sim.engine.cache().objects_read();
            sim.agent(waiting.iter().find(|pod| pod.name.starts_with(workload)).unwrap());
            sim.settle();
            sim.engine.cache().objects_read() - before
        });
        assert_eq!(sim.get_deployment("web").status.unwrap().ready_replicas, Some(1));
        assert_eq!(sim.list::<DaemonSet>().remove(0).status.unwrap().number_ready, 1);
        assert_eq!(sim.list::<Job>().remove(0).status.unwrap().ready, Some(1));
        assert_eq!(sim.list::<PodDisruptionBudget>().remove(0).status.unwrap().current_healthy.unwrap(), 1);
        reads
    };
    let (small, large) = (reads(2, 100), reads(20, 1000));
    println!("objects read: {small:?}");
    assert_eq!(small, large);
}

/// Computes the statuses from the stored objects, without summaries or counters.
fn assert_statuses(sim: &Sim) {
    let all = sim.pods();
    let count = |counts: &dyn Fn(&Pod) -> bool| i32::try_from(all.iter().filter(|pod| counts(pod)).count()).unwrap();
    let on_lost_node = |pod: &Pod| {
        let node = pod.spec.as_ref().unwrap().node_name.as_ref();
        node.is_some_and(|node| sim.find::<Node>("", node).is_none_or(|node| is_dead(&node)))
    };
    let deleting = |pod: &Pod| pod.metadata.deletion_timestamp.is_some();
    let healthy = |pod: &Pod| pods::ready(pod) && !deleting(pod) && !on_lost_node(pod);

    for set in sim.list::<ReplicaSet>() {
        let (spec, status) = (set.spec, set.status.unwrap());
        let is_own = |pod: &Pod| controller_of(&pod.metadata).map(|owner| &owner.uid) == set.metadata.uid.as_ref();
        let living = |pod: &Pod| is_own(pod) && !is_finished(pod) && !is_replaced(pod);
        let needed = Duration::from_secs(spec.min_ready_seconds.unwrap_or(0).try_into().unwrap());
        let expected = [
            count(&|pod| living(pod) && !deleting(pod)),
            count(&|pod| living(pod) && deleting(pod)),
            count(&|pod| living(pod) && healthy(pod)),
            count(&|pod| living(pod) && healthy(pod) && sim.now.since(ready_since(pod)) >= needed),
        ];
        let found =
            [Some(status.replicas), status.terminating_replicas, status.ready_replicas, status.available_replicas];
        assert_eq!(found.map(Option::unwrap_or_default), expected);
    }

    let budget = sim.list::<PodDisruptionBudget>().remove(0).status.unwrap();
    let selected = |pod: &Pod| pod.metadata.labels.as_ref().unwrap()["app"] == "web";
    assert_eq!(budget.expected_pods.unwrap(), count(&selected));
    assert_eq!(budget.current_healthy.unwrap(), count(&|pod| selected(pod) && healthy(pod)));

    let mut usage = quota::Usage::new();
    let is_exempt = |pod: &Pod| is_replaced(pod) || (deleting(pod) && on_lost_node(pod));
    all.iter().filter(|pod| !is_exempt(pod)).for_each(|pod| quota::add(&mut usage, quota::of_pod(pod)));
    let used = quota::parsed(sim.list::<ResourceQuota>().remove(0).status.unwrap().used.as_ref());
    assert_eq!([used["pods"], used["count/pods"]], [usage["pods"], usage["count/pods"]]);
}

#[test]
fn long_test_statuses_agree_with_the_stored_pods_after_random_changes() {
    for seed in 0..4 {
        println!("seed {seed}");
        let (mut sim, mut rng) = (cluster(3, 5), StdRng::seed_from_u64(seed));
        for _ in 0..60 {
            let mut bound = sim.pods();
            bound.retain(|pod| pod.spec.as_ref().unwrap().node_name.is_some() && !is_finished(pod));
            let key = ObjectKey::of(Resource::Pod, &bound[rng.random_range(0..bound.len())].metadata);
            match rng.random_range(0..12) {
                0 => sim.kill_node("n0"),
                1 => sim.revive_node("n0"),
                2 => sim.report(&key, "Failed", |_| {}),
                3 => sim.report(&key, "Pending", |_| {}),
                4 => sim.update("default", &key.name, |pod: &mut Pod| {
                    let app = ["web", "log", "other"][rng.random_range(0..3)];
                    pod.metadata.labels.as_mut().unwrap().insert("app".into(), app.into());
                }),
                5 => sim.update("default", "web", |web: &mut Deployment| {
                    let spec = &mut web.spec;
                    spec.replicas = Some(rng.random_range(2..8));
                    spec.min_ready_seconds = Some(rng.random_range(0..6));
                }),
                6 => sim.update("default", "daemonset", |set: &mut DaemonSet| {
                    set.spec.min_ready_seconds = Some(rng.random_range(0..6));
                }),
                7 => sim.restart_leader(),
                8 => drop(sim.agents()),
                _ => sim.agent(&key),
            }
            // Outlasts the backoffs after conflicts.
            for _ in 0..8 {
                sim.pass(Duration::from_millis(125));
                sim.settle();
            }
            assert_statuses(&sim);
        }
    }
}
