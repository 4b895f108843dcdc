#![allow(clippy::unwrap_used, missing_docs)]

use std::time::Duration;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{Event, Node, PersistentVolumeClaim, Pod, Taint};
use serde_json::{Value, json};
use trellis_model::{Resource, Typed, merge, node_loss};

use super::*;
use crate::reconcile::ObjectKey;
use crate::simulation::{Sim, object, pod, rounds};

fn manifest(spec: Value) -> Value {
    let mut set = json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"namespace": "default", "name": "db"},
        "spec": {"replicas": 3, "serviceName": "peers", "selector": {"matchLabels": {"app": "db"}},
            "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "c", "image": "v1"}]}}},
    });
    merge::rfc7386(&mut set["spec"], &spec);
    set
}

fn running(spec: Value) -> Sim {
    let mut sim = Sim::with_nodes(3);
    sim.stuck = |pod| image(pod) == "broken";
    sim.apply(manifest(spec));
    sim.run();
    sim
}

/// The Pods name their node, so that no volume has to be provisioned for them.
fn with_claims(retention: Value) -> Sim {
    let claim = json!({"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    running(json!({"volumeClaimTemplates": [claim], "persistentVolumeClaimRetentionPolicy": retention,
        "template": {"spec": {"nodeName": "n0"}}}))
}

fn patch(sim: &mut Sim, spec: Value) {
    sim.edit(&set_key(), |set| {
        let mut value = set.to_value();
        merge::rfc7386(&mut value["spec"], &spec);
        *set = object(value);
        set.set_defaults();
    });
}

fn set_image(sim: &mut Sim, image: &str) {
    patch(sim, json!({"template": {"spec": {"containers": [{"name": "c", "image": image}]}}}));
}

fn set_key() -> ObjectKey {
    ObjectKey::new(Resource::StatefulSet, "default", "db")
}

fn pod_key(name: &str) -> ObjectKey {
    ObjectKey::new(Resource::Pod, "default", name)
}

fn image(pod: &Pod) -> String {
    pod.spec.as_ref().unwrap().containers[0].image.clone().unwrap()
}

fn images(sim: &Sim) -> Vec<String> {
    sim.pods().iter().map(image).collect()
}

fn names<T: Typed>(sim: &Sim) -> Vec<String> {
    sim.list::<T>().iter().map(|object| object.meta().name.clone().unwrap()).collect()
}

fn uids<T: Typed>(sim: &Sim) -> Vec<String> {
    sim.list::<T>().iter().map(|object| object.meta().uid.clone().unwrap()).collect()
}

fn terminating(sim: &Sim) -> Vec<String> {
    sim.pods().into_iter().filter(|p| p.metadata.deletion_timestamp.is_some()).filter_map(|p| p.metadata.name).collect()
}

fn status(sim: &Sim) -> StatefulSetStatus {
    sim.find::<StatefulSet>("default", "db").unwrap().status.unwrap()
}

fn has_event(sim: &Sim, reason: &str, text: &str) -> bool {
    let matches = |e: &Event| e.reason.as_deref() == Some(reason) && e.message.as_ref().unwrap().contains(text);
    sim.list::<Event>().iter().any(matches)
}

#[test]
fn pods_start_in_order_and_stop_in_reverse() {
    let mut sim = Sim::with_nodes(2);
    sim.apply(manifest(json!({"ordinals": {"start": 5}, "minReadySeconds": 10})));
    sim.run();
    assert_eq!(names::<Pod>(&sim), ["db-5"], "Ready, but not yet available");
    assert_eq!((status(&sim).ready_replicas, status(&sim).available_replicas), (Some(1), Some(0)));
    let first = sim.pods().remove(0);
    let spec = first.spec.unwrap();
    assert_eq!((spec.hostname.as_deref(), spec.subdomain.as_deref()), (Some("db-5"), Some("peers")));
    assert_eq!(first.metadata.labels.unwrap()[POD_INDEX_LABEL], "5");
    for count in [2, 3, 3] {
        sim.pass(Duration::from_secs(11));
        sim.run();
        assert_eq!(sim.pods().len(), count);
    }
    patch(&mut sim, json!({"replicas": 0}));
    for name in ["db-7", "db-6", "db-5"] {
        sim.settle();
        assert_eq!(terminating(&sim), [name]);
        sim.agent(&pod_key(name));
    }
}

#[test]
fn parallel_pods_start_and_stop_together_and_roll_within_max_unavailable() {
    let mut sim = Sim::with_nodes(2);
    let strategy = json!({"rollingUpdate": {"maxUnavailable": "50%"}});
    sim.apply(manifest(json!({"replicas": 5, "podManagementPolicy": "Parallel", "updateStrategy": strategy})));
    sim.settle();
    assert_eq!(sim.pods().len(), 5);
    sim.run();
    set_image(&mut sim, "v2");
    sim.settle();
    assert_eq!(terminating(&sim), ["db-3", "db-4"]);
    sim.run();
    assert_eq!(images(&sim), ["v2"; 5]);
    patch(&mut sim, json!({"replicas": 2}));
    sim.settle();
    assert_eq!(terminating(&sim), ["db-2", "db-3", "db-4"]);
}

#[test]
fn a_huge_replica_count_gives_a_bounded_plan() {
    let mut sim = Sim::with_nodes(1);
    let spec = json!({"replicas": i32::MAX, "ordinals": {"start": i32::MAX}, "podManagementPolicy": "Parallel"});
    sim.apply(manifest(spec));
    sim.deliver();
    let cache = sim.engine.cache();
    let mut plan = plan(cache.by_key(&set_key()).unwrap(), cache, &mut FailureBackoff::default(), &sim.now);
    assert_eq!(plan.writes.len(), BURST + 1);
    plan.truncate(4, usize::MAX);
    assert_eq!(plan.events.len(), 2, "status, revision and two Pods; the other Pods are not announced");
}

#[test]
fn a_partition_keeps_lower_ordinals_at_the_current_revision() {
    let mut sim = running(json!({"updateStrategy": {"rollingUpdate": {"partition": 2}}}));
    set_image(&mut sim, "v2");
    sim.run();
    sim.delete(&pod_key("db-0"));
    sim.converge();
    assert_eq!(images(&sim), ["v1", "v1", "v2"]);
    assert_eq!((status(&sim).current_replicas, status(&sim).updated_replicas), (Some(2), Some(1)));
    patch(&mut sim, json!({"updateStrategy": {"rollingUpdate": {"partition": 0}}}));
    sim.converge();
    assert_eq!(images(&sim), ["v2"; 3]);
    assert_eq!(status(&sim).current_revision, status(&sim).update_revision);
}

#[test]
fn on_delete_updates_only_deleted_pods() {
    let mut sim = running(json!({"updateStrategy": {"type": "OnDelete"}}));
    set_image(&mut sim, "v2");
    sim.run();
    sim.delete(&pod_key("db-1"));
    sim.converge();
    assert_eq!(images(&sim), ["v1", "v2", "v1"]);
}

#[test]
fn a_rollback_replaces_the_broken_pod_and_reuses_its_revision() {
    let mut sim = running(json!({"revisionHistoryLimit": 1}));
    let (before, first) = (uids::<Pod>(&sim), status(&sim).update_revision.unwrap());
    set_image(&mut sim, "broken");
    sim.run();
    assert_eq!(images(&sim), ["v1", "v1", "broken"]);
    set_image(&mut sim, "v1");
    sim.converge();
    assert_eq!(images(&sim), ["v1"; 3]);
    assert_eq!(uids::<Pod>(&sim)[..2], before[..2]);
    assert_eq!(sim.find::<ControllerRevision>("default", &first).unwrap().revision, Some(3));

    set_image(&mut sim, "v2");
    sim.converge();
    let mut numbers: Vec<i64> = sim.list::<ControllerRevision>().iter().filter_map(|r| r.revision).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [3, 4], "the one in use and one more");
}

#[test]
fn a_recreated_set_adopts_its_orphans_without_restarting_them() {
    let mut sim = running(json!({}));
    let before = uids::<Pod>(&sim);
    sim.edit(&set_key(), |set| set.meta_mut().finalizers = Some(vec!["orphan".to_owned()]));
    let revision = sim.get(&set_key()).unwrap().1;
    sim.commit(vec![Write::Terminate { key: set_key(), revision, foreground: false }]);
    sim.run();
    assert!(sim.get(&set_key()).is_none());
    sim.apply(manifest(json!({})));
    sim.converge();
    assert_eq!((uids::<Pod>(&sim), status(&sim).updated_replicas), (before, Some(3)));
    assert_eq!(names::<ControllerRevision>(&sim).len(), 1);
}

#[test]
fn a_foreign_pod_with_the_name_is_reported_and_left_alone() {
    let mut sim = Sim::with_nodes(1);
    sim.create(pod("default", "db-0"));
    sim.apply(manifest(json!({})));
    sim.run();
    assert_eq!(images(&sim), ["web"]);
    assert!(has_event(&sim, "FailedCreate", "Cannot create Pod db-0"));
    sim.delete(&pod_key("db-0"));
    sim.converge();
    assert_eq!(images(&sim), ["v1"; 3]);
}

#[test]
fn claims_are_retained_by_default() {
    let mut sim = with_claims(json!({}));
    assert_eq!(names::<PersistentVolumeClaim>(&sim), ["data-db-0", "data-db-1", "data-db-2"]);
    let volumes = sim.pods().remove(1).spec.unwrap().volumes.unwrap();
    assert_eq!(volumes[0].persistent_volume_claim.as_ref().unwrap().claim_name, "data-db-1");
    let before = uids::<PersistentVolumeClaim>(&sim);
    patch(&mut sim, json!({"replicas": 1}));
    sim.run();
    sim.delete(&set_key());
    sim.run();
    assert_eq!((sim.pods().len(), uids::<PersistentVolumeClaim>(&sim)), (0, before));
}

#[test]
fn claims_are_deleted_only_as_the_policy_says() {
    let mut sim = with_claims(json!({"whenScaled": "Delete", "whenDeleted": "Delete"}));
    let before = uids::<PersistentVolumeClaim>(&sim);
    set_image(&mut sim, "v2");
    sim.run();
    patch(&mut sim, json!({"replicas": 2}));
    sim.settle();
    patch(&mut sim, json!({"replicas": 3}));
    sim.run();
    assert_eq!(uids::<PersistentVolumeClaim>(&sim), before, "after an update and a cancelled scale-down");
    patch(&mut sim, json!({"replicas": 1}));
    sim.run();
    assert_eq!(uids::<PersistentVolumeClaim>(&sim), before[..1]);
    sim.delete(&set_key());
    sim.run();
    assert!(uids::<PersistentVolumeClaim>(&sim).is_empty());
}

#[test]
fn a_change_to_retain_protects_claims_without_a_pod() {
    let mut sim = with_claims(json!({"whenDeleted": "Delete"}));
    patch(&mut sim, json!({"replicas": 1}));
    sim.run();
    patch(&mut sim, json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}}));
    sim.run();
    sim.delete(&set_key());
    sim.run();
    assert_eq!(uids::<PersistentVolumeClaim>(&sim).len(), 3);
}

#[test]
fn a_pod_on_a_lost_node_is_replaced_only_once_it_is_known_to_have_stopped() {
    let releases: [fn(&mut Sim, &str); 3] = [
        |sim, node| sim.revive_node(node),
        |sim, node| sim.delete(&ObjectKey::new(Resource::Node, "", node)),
        |sim, node| {
            let taint = Taint { key: OUT_OF_SERVICE.to_owned(), effect: "NoExecute".to_owned(), ..Taint::default() };
            sim.update("", node, |n: &mut Node| n.spec.as_mut().unwrap().taints.get_or_insert_default().push(taint));
        },
    ];
    for release in releases {
        let template = json!({"metadata": {"annotations": {node_loss::REPLACES: "forged"}}});
        let mut sim = running(json!({"replicas": 1, "template": template}));
        let (before, node) = (uids::<Pod>(&sim), sim.pods().remove(0).spec.unwrap().node_name.unwrap());
        sim.kill_node(&node);
        sim.run();
        assert!(terminating(&sim).is_empty(), "a short outage does not restart it");
        assert_eq!(status(&sim).ready_replicas, None);
        assert!(has_event(&sim, "NodeLost", OUT_OF_SERVICE));
        for _ in 0..2 {
            sim.pass(Duration::from_secs(3600));
            sim.run();
            assert_eq!((uids::<Pod>(&sim), terminating(&sim).len()), (before.clone(), 1));
        }
        release(&mut sim, &node);
        sim.run();
        sim.pass(Duration::from_secs(60));
        sim.run();
        assert_ne!(uids::<Pod>(&sim), before);
        assert_eq!(status(&sim).ready_replicas, Some(1));
        assert_eq!(node_loss::replaces(&sim.pods()[0].metadata), Some("db-0"));
        set_image(&mut sim, "v2");
        sim.converge();
        assert_eq!(node_loss::replaces(&sim.pods()[0].metadata), None);
    }
}

#[test]
fn a_grace_period_of_zero_does_not_free_the_name_of_a_pod_on_a_lost_node() {
    let mut sim = running(json!({"replicas": 1, "template": {"spec": {"terminationGracePeriodSeconds": 0}}}));
    let (before, node) = (uids::<Pod>(&sim), sim.pods().remove(0).spec.unwrap().node_name.unwrap());
    sim.kill_node(&node);
    sim.run();
    sim.pass(Duration::from_secs(3600));
    sim.run();
    assert_eq!((uids::<Pod>(&sim), terminating(&sim).len()), (before, 1));
}

#[test]
fn an_evicted_pod_is_replaced_only_after_its_containers_stop() {
    let mut sim = running(json!({"replicas": 1}));
    let before = uids::<Pod>(&sim);
    let container = json!({"name": "c", "image": "v1", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"running": {}}});
    sim.report(&pod_key("db-0"), "Failed", |pod| {
        pod.status.as_mut().unwrap().container_statuses = Some(vec![serde_json::from_value(container).unwrap()]);
    });
    sim.settle();
    assert_eq!((uids::<Pod>(&sim), terminating(&sim).len()), (before.clone(), 1));
    sim.converge();
    assert_ne!(uids::<Pod>(&sim), before);
    assert_eq!(status(&sim).ready_replicas, Some(1));
}

#[test]
fn it_converges_with_the_leader_lost_at_arbitrary_points() {
    for seed in 0..rounds(2, 6) {
        let mut sim = Sim::with_nodes(2);
        sim.apply(manifest(json!({"podManagementPolicy": if seed % 2 == 0 { "OrderedReady" } else { "Parallel" }})));
        sim.chaos(seed, 100, |sim| {
            let unready = sim.pods().iter().filter(|pod| !pods::ready(pod)).count();
            assert!(seed % 2 == 1 || unready <= 1);
        });
        sim.converge();
        set_image(&mut sim, "v2");
        sim.chaos(seed, 250, |sim| {
            let serving = |pod: &&Pod| pods::ready(pod) && pod.metadata.deletion_timestamp.is_none();
            assert!(sim.pods().iter().filter(serving).count() >= 2);
            assert!(images(sim).is_sorted(), "highest ordinal first: {:?}", images(sim));
        });
        sim.converge();
        assert_eq!(images(&sim), ["v2"; 3]);
        assert_eq!((status(&sim).current_replicas, names::<ControllerRevision>(&sim).len()), (Some(3), 2));
    }
}

/// The Pod fails its readiness probe for a while, without a restart.
fn blip(sim: &mut Sim, name: &str) {
    let container = json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"running": {"startedAt": sim.now.time()}}});
    sim.pass(Duration::from_secs(2));
    let unready = json!({"type": "Ready", "status": "False", "lastTransitionTime": sim.now.time()});
    sim.update("default", name, |pod: &mut Pod| {
        let status = pod.status.as_mut().unwrap();
        status.conditions = Some(vec![serde_json::from_value(unready).unwrap()]);
        status.container_statuses = Some(vec![serde_json::from_value(container).unwrap()]);
    });
    sim.settle();
}

fn policies() -> [Value; 3] {
    let limited = json!({"rollingUpdate": {"maxUnavailable": 1}});
    [
        json!({}),
        json!({"podManagementPolicy": "Parallel"}),
        json!({"podManagementPolicy": "Parallel", "updateStrategy": limited}),
    ]
}

#[test]
fn pods_that_a_stuck_update_has_not_reached_keep_their_revision() {
    for policy in policies() {
        let mut sim = running(policy.clone());
        set_image(&mut sim, "broken");
        sim.run();
        let before = uids::<Pod>(&sim);
        blip(&mut sim, "db-0");
        blip(&mut sim, "db-1");
        sim.run();
        // As after a reboot, while the init containers run.
        sim.report(&pod_key("db-1"), "Pending", |_| {});
        sim.run();
        assert_eq!(
            (images(&sim), uids::<Pod>(&sim)),
            (["v1", "v1", "broken"].map(String::from).into(), before),
            "{policy}"
        );
        set_image(&mut sim, "v2");
        sim.converge();
        assert_eq!(images(&sim), ["v2"; 3], "{policy}");
    }
}

#[test]
fn a_broken_template_reaches_at_most_max_unavailable_pods_whenever_others_blip() {
    use rand::{RngExt as _, SeedableRng as _};
    for seed in 0..rounds(4, 12) {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let limit = 1 + seed as usize % 2;
        let policy = if seed % 4 < 2 { "Parallel" } else { "OrderedReady" };
        let rolling = json!({"partition": 2, "maxUnavailable": (limit > 1).then_some(limit)});
        let mut sim = running(
            json!({"replicas": 5, "podManagementPolicy": policy, "updateStrategy": {"rollingUpdate": rolling}}),
        );
        // An unfinished update leaves healthy Pods at a third revision.
        set_image(&mut sim, "v2");
        sim.converge();
        patch(&mut sim, json!({"updateStrategy": {"rollingUpdate": {"partition": 0}}}));
        set_image(&mut sim, "broken");
        for _ in 0..40 {
            let name = format!("db-{}", random.random_range(0..5));
            match sim.find::<Pod>("default", &name) {
                Some(pod) if pods::ready(&pod) && pod.metadata.deletion_timestamp.is_none() => blip(&mut sim, &name),
                _ => {}
            }
            for key in sim.agent_work().into_iter().filter(|_| random.random_bool(0.6)) {
                sim.agent(&key);
            }
            sim.settle();
        }
        sim.run();
        // An ordered set creates no Pod above a broken one.
        let broken = if policy == "Parallel" { limit } else { 1 };
        let expected = [&["v1", "v1", "v2", "v2"][..5 - limit], &["broken"; 2][..broken]].concat();
        assert_eq!(images(&sim), expected, "seed {seed}");
    }
}

#[test]
fn an_update_starts_at_the_highest_ordinal_although_a_lower_pod_is_unready() {
    for policy in policies() {
        let mut sim = running(policy.clone());
        blip(&mut sim, "db-0");
        set_image(&mut sim, "broken");
        sim.run();
        assert_eq!(images(&sim), ["v1", "v1", "broken"], "{policy}");
    }
}

#[test]
fn a_set_that_never_started_is_repaired_by_a_new_template() {
    for mut policy in policies() {
        policy["template"] = json!({"spec": {"containers": [{"name": "c", "image": "broken"}]}});
        let mut sim = running(policy.clone());
        set_image(&mut sim, "v2");
        sim.converge();
        assert_eq!(images(&sim), ["v2"; 3], "{policy}");
    }
}

#[test]
fn without_a_partition_a_deleted_pod_keeps_its_revision_until_its_turn() {
    let mut sim = running(json!({"updateStrategy": {"type": "RollingUpdate"}}));
    set_image(&mut sim, "broken");
    sim.run();
    sim.delete(&pod_key("db-0"));
    sim.run();
    assert_eq!(images(&sim), ["v1", "v1", "broken"]);
}

#[test]
fn a_removed_pod_name_label_is_restored() {
    let mut sim = running(json!({}));
    sim.update("default", "db-1", |pod: &mut Pod| drop(pod.metadata.labels.as_mut().unwrap().remove(POD_NAME_LABEL)));
    sim.run();
    assert_eq!(sim.pods().remove(1).metadata.labels.unwrap()[POD_NAME_LABEL], "db-1");
}
