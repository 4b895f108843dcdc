#![allow(clippy::unwrap_used, missing_docs)]

use std::time::Duration;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{Event, Pod, Taint};
use serde_json::{Value, json};
use trellis_model::{Resource, merge};

use super::*;
use crate::reconcile::ObjectKey;
use crate::simulation::{Sim, node, rounds};

fn cluster(nodes: usize, spec: Value) -> Sim {
    let mut set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"namespace": "default", "name": "log"},
        "spec": {"selector": {"matchLabels": {"app": "log"}},
            "template": {"metadata": {"labels": {"app": "log"}}, "spec": {"containers": [{"name": "c", "image": "v1"}]}}},
    });
    merge::rfc7386(&mut set["spec"], &spec);
    let mut sim = Sim::with_nodes(nodes);
    sim.stuck = |pod| image(pod) == "broken";
    sim.apply(set);
    sim
}

fn rolling(unavailable: Value, surge: Value) -> Value {
    json!({"updateStrategy": {"rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}}})
}

fn set_image(sim: &mut Sim, image: &str) {
    sim.update("default", "log", |set: &mut DaemonSet| {
        set.spec.template.spec.as_mut().unwrap().containers[0].image = Some(image.to_owned());
    });
}

fn image(pod: &Pod) -> String {
    pod.spec.as_ref().unwrap().containers[0].image.clone().unwrap()
}

fn images(sim: &Sim) -> Vec<String> {
    let mut all: Vec<String> = sim.pods().iter().map(image).collect();
    all.sort();
    all
}

/// The node of each Pod; empty for an unbound one.
fn nodes(sim: &Sim) -> Vec<String> {
    let mut all: Vec<String> = sim.pods().into_iter().map(|p| p.spec.unwrap().node_name.unwrap_or_default()).collect();
    all.sort();
    all
}

fn status(sim: &Sim) -> DaemonSetStatus {
    sim.find::<DaemonSet>("default", "log").unwrap().status.unwrap()
}

fn taint(sim: &mut Sim, node: &str, effect: &str) {
    let taint = Taint { key: "dedicated".to_owned(), effect: effect.to_owned(), ..Taint::default() };
    sim.update("", node, |n: &mut Node| n.spec.get_or_insert_default().taints = Some(vec![taint]));
}

#[test]
fn pods_follow_nodes_labels_and_taints() {
    let not_excluded = json!({"matchExpressions": [{"key": "excluded", "operator": "DoesNotExist"}]});
    let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [not_excluded]}});
    let mut sim = cluster(4, json!({"template": {"spec": {"affinity": {"nodeAffinity": required}}}}));
    sim.converge();
    assert_eq!(nodes(&sim), ["n0", "n1", "n2", "n3"]);

    let mut cordoned = node("n4", "4", "8Gi");
    cordoned.spec.get_or_insert_default().unschedulable = Some(true);
    sim.create(cordoned);
    sim.update("", "n0", |n: &mut Node| n.metadata.labels = Some([("excluded".to_owned(), String::new())].into()));
    taint(&mut sim, "n1", "NoSchedule");
    taint(&mut sim, "n2", "NoExecute");
    sim.converge();
    assert_eq!(nodes(&sim), ["n1", "n3", "n4"]);
    let status = status(&sim);
    assert_eq!((status.desired_number_scheduled, status.number_ready, status.number_misscheduled), (2, 2, 1));

    sim.delete(&ObjectKey::new(Resource::Node, "", "n3"));
    sim.run();
    sim.pass(Duration::from_secs(60));
    sim.converge();
    assert_eq!(nodes(&sim), ["n1", "n4"]);
}

#[test]
fn a_pod_stays_on_a_lost_node_and_does_not_block_an_update() {
    let mut sim = cluster(3, json!({}));
    sim.run();
    sim.kill_node("n0");
    sim.run();
    sim.pass(Duration::from_secs(3600));
    set_image(&mut sim, "v2");
    sim.run();
    assert_eq!(images(&sim), ["v1", "v2", "v2"]);
    sim.revive_node("n0");
    sim.converge();
    assert_eq!(images(&sim), ["v2"; 3]);
}

#[test]
fn a_broken_update_stops_at_its_limit_and_rolls_back() {
    for (spec, stopped) in [
        (rolling(json!("30%"), json!(0)), vec!["broken", "broken", "v1", "v1"]),
        (rolling(json!(0), json!(1)), vec!["broken", "v1", "v1", "v1", "v1"]),
    ] {
        let mut sim = cluster(4, spec);
        sim.run();
        set_image(&mut sim, "broken");
        sim.run();
        assert_eq!(images(&sim), stopped);
        set_image(&mut sim, "v1");
        sim.converge();
        assert_eq!(images(&sim), ["v1"; 4]);
        assert_eq!(sim.list::<ControllerRevision>().iter().filter_map(|r| r.revision).max(), Some(3));
    }
}

#[test]
fn on_delete_updates_only_deleted_pods_and_keeps_revisions_in_use() {
    let mut sim = cluster(2, json!({"updateStrategy": {"type": "OnDelete"}, "revisionHistoryLimit": 0}));
    for image in ["v2", "v3"] {
        sim.run();
        set_image(&mut sim, image);
    }
    sim.run();
    let first = ObjectKey::of(Resource::Pod, &sim.pods()[0].metadata);
    sim.delete(&first);
    sim.converge();
    assert_eq!(images(&sim), ["v1", "v3"]);
    assert_eq!((status(&sim).updated_number_scheduled, sim.list::<ControllerRevision>().len()), (Some(1), 2));
}

#[test]
fn a_pod_that_keeps_failing_is_replaced_with_backoff() {
    let mut sim = cluster(1, json!({}));
    let fail = |sim: &mut Sim| {
        sim.run();
        let key = ObjectKey::of(Resource::Pod, &sim.pods()[0].metadata);
        sim.report(&key, "Failed", |_| {});
        sim.settle();
        key
    };
    let first = fail(&mut sim);
    assert!(sim.get(&first).is_none());
    let second = fail(&mut sim);
    assert!(sim.get(&second).is_some());
    sim.pass(Duration::from_secs(1));
    sim.run();
    assert_eq!((sim.get(&second).is_some(), status(&sim).number_ready), (false, 1));
}

#[test]
fn refused_pods_are_reported_and_the_status_is_still_written() {
    let mut sim = cluster(2, json!({}));
    sim.allow_refusals = true;
    // A trusted update skips validation, so only the Pods are refused.
    set_image(&mut sim, "");
    sim.run();
    assert_eq!((sim.pods().len(), status(&sim).number_unavailable), (0, Some(2)));
    let reasons: Vec<String> = sim.list::<Event>().into_iter().filter_map(|event| event.reason).collect();
    assert!(reasons.iter().any(|r| r == "FailedCreate") && !reasons.iter().any(|r| r == "SuccessfulCreate"));
}

#[test]
fn it_converges_with_the_leader_lost_at_arbitrary_points() {
    for seed in 0..rounds(2, 6) {
        let surge = usize::from(seed % 2 == 1);
        let mut sim = cluster(3, rolling(json!(1 - surge), json!(surge)));
        sim.chaos(seed, 80, |sim| assert!(sim.pods().len() <= 3));
        sim.converge();
        set_image(&mut sim, "v2");
        sim.chaos(seed, 250, |sim| {
            let active: Vec<Pod> = sim.pods().into_iter().filter(|p| p.metadata.deletion_timestamp.is_none()).collect();
            assert!(active.len() <= 3 + surge);
            assert!(active.iter().filter(|pod| pods::ready(pod)).count() >= 2 + surge);
        });
        sim.converge();
        assert_eq!(nodes(&sim), ["n0", "n1", "n2"]);
        assert_eq!(images(&sim), ["v2"; 3]);
        assert_eq!((status(&sim).updated_number_scheduled, status(&sim).number_available), (Some(3), Some(3)));
    }
}
