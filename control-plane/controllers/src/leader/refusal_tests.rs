//! Workloads whose Pods a node does not admit.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, Pod, ReplicationController, Taint};
use serde_json::json;
use trellis_model::Resource;
use trellis_model::resources::is_finished;

use crate::reconcile::ObjectKey;
use crate::simulation::Sim;

const KINDS: [&str; 5] = ["Deployment", "ReplicaSet", "ReplicationController", "StatefulSet", "DaemonSet"];

fn cluster(kind: &str, nodes: usize, replicas: usize) -> Sim {
    let labels = json!({"app": "a"});
    let pod = json!({"containers": [{"name": "c", "image": "i"}]});
    let mut spec = json!({"template": {"metadata": {"labels": labels}, "spec": pod}});
    let (api_version, own) = match kind {
        "ReplicationController" => ("v1", json!({"replicas": replicas})),
        "Job" => ("batch/v1", json!({"backoffLimit": 1000, "template": {"spec": {"restartPolicy": "Never"}}})),
        "DaemonSet" => ("apps/v1", json!({"selector": {"matchLabels": labels}})),
        _ => ("apps/v1", json!({"selector": {"matchLabels": labels}, "replicas": replicas})),
    };
    trellis_model::merge::rfc7386(&mut spec, &own);
    let metadata = json!({"namespace": "default", "name": "a"});
    let mut sim = Sim::with_nodes(nodes);
    sim.apply(json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}));
    sim.settle();
    sim
}

fn live(sim: &Sim) -> Vec<Pod> {
    sim.pods().into_iter().filter(|pod| !is_finished(pod) && pod.metadata.deletion_timestamp.is_none()).collect()
}

fn key(pod: &Pod) -> ObjectKey {
    ObjectKey::of(Resource::Pod, &pod.metadata)
}

/// The nodes refuse every new Pod for so many seconds; returns how many that were.
fn refuse(sim: &mut Sim, seconds: usize) -> usize {
    let mut refusals = 0;
    for _ in 0..seconds {
        sim.pass(Duration::from_secs(1));
        sim.settle();
        refusals += refuse_once(sim);
    }
    refusals
}

fn refuse_once(sim: &mut Sim) -> usize {
    let new = sim.agent_work();
    for pod in &new {
        sim.report(pod, "Failed", |pod| pod.status.as_mut().unwrap().reason = Some("Evicted".to_owned()));
    }
    sim.settle();
    new.len()
}

#[test]
fn refused_pods_are_replaced_with_a_backoff_and_do_not_pile_up() {
    for (kind, replicas) in KINDS.map(|kind| (kind, 1)).into_iter().chain([("Deployment", 10)]) {
        let mut sim = cluster(kind, 1, replicas);
        // The delays are 0, 1, 2, 4, 8, 16 and 32 s.
        assert_eq!(refuse(&mut sim, 50), 7 * replicas, "{kind}");
        assert_eq!((sim.pods().len(), live(&sim).len()), (replicas, 0), "{kind}");
        sim.pass(Duration::from_secs(32));
        sim.run();
        assert_eq!((sim.pods().len(), live(&sim).len()), (replicas, replicas), "{kind}");
    }
}

#[test]
fn the_backoff_ends_with_the_nodes_pressure() {
    for kind in KINDS {
        let mut sim = cluster(kind, 1, 1);
        let taint = |sim: &mut Sim, taints: Option<Vec<Taint>>| {
            sim.update("", "n0", |node: &mut Node| node.spec.get_or_insert_default().taints = taints);
            sim.settle();
        };
        let pressure = Taint { key: "pressure".into(), effect: "PreferNoSchedule".into(), ..Taint::default() };
        taint(&mut sim, Some(vec![pressure]));
        refuse(&mut sim, 40);
        assert!(live(&sim).is_empty(), "{kind}");
        taint(&mut sim, None);
        assert_eq!(live(&sim).len(), 1, "{kind}");
    }
}

#[test]
fn a_refused_pod_delays_no_other_replacement() {
    let mut sim = cluster("Deployment", 1, 2);
    let running = key(&sim.pods()[0]);
    sim.agent(&running);
    refuse(&mut sim, 40);
    sim.delete(&running);
    sim.run();
    assert_eq!((sim.pods().len(), live(&sim).len()), (2, 1));
    let refused = sim.pods().into_iter().find(is_finished).unwrap();
    sim.delete(&key(&refused));
    sim.run();
    assert_eq!((sim.pods().len(), live(&sim).len()), (2, 2), "deleting it ends the wait");
}

#[test]
fn a_refused_pod_keeps_no_place_that_was_scaled_away() {
    let mut sim = cluster("ReplicationController", 1, 2);
    let running = key(&sim.pods()[0]);
    sim.agent(&running);
    refuse(&mut sim, 40);
    sim.update("default", "a", |rc: &mut ReplicationController| rc.spec.as_mut().unwrap().replicas = Some(1));
    sim.settle();
    assert_eq!((sim.pods().len(), live(&sim).len()), (1, 1));
}

#[test]
fn the_loss_of_the_refusing_node_ends_the_backoff() {
    let mut sim = cluster("Deployment", 1, 1);
    refuse(&mut sim, 70);
    assert!(live(&sim).is_empty());
    sim.kill_node("n0");
    sim.settle();
    assert_eq!(live(&sim).len(), 1);
}

#[test]
fn a_job_backs_off_and_keeps_only_its_latest_refused_pods() {
    let mut sim = cluster("Job", 1, 1);
    assert_eq!(refuse(&mut sim, 5), 1);
    for _ in 0..12 {
        sim.pass(Duration::from_secs(601));
        sim.settle();
        assert_eq!(refuse_once(&mut sim), 1);
    }
    assert!(sim.pods().len() <= 8, "{}", sim.pods().len());
    assert_eq!(sim.list::<Job>().remove(0).status.unwrap().failed, Some(13));
}
