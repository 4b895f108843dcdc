#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};
use trellis_model::storage::data_source::{CLONING_FROM, cloning_from};
use trellis_model::storage::{SELECTED_NODE, provisioned_on};
use trellis_model::volume_move::stale_copies;

use crate::controllers::volume::tests::{
    bound_to, claim, cluster, delete_claim, local_volume, merge, named_claim, node, pod, provisioned, spec, why_pending,
};
use crate::simulation::Sim;

/// Adds the claim `data`, its clone `copy` with this patch, and the clone's Pod `db`.
fn with_clone(mut sim: Sim, patch: &Value) -> Sim {
    sim.run();
    provisioned(&mut sim, "data", "local-path");
    let mut copy = claim("copy", &spec(Some("local-path"), "ReadWriteOnce"));
    copy["spec"]["dataSourceRef"] = json!({"kind": "PersistentVolumeClaim", "name": "data"});
    merge(&mut copy, patch);
    sim.apply(copy);
    sim.apply(pod("db", "copy"));
    sim
}

fn unfinished(sim: &Sim) -> Option<PersistentVolume> {
    sim.list::<PersistentVolume>().into_iter().find(|volume| cloning_from(volume).is_some())
}

fn target(sim: &Sim) -> String {
    provisioned_on(&unfinished(sim).unwrap()).unwrap().to_owned()
}

fn finish_copy(sim: &mut Sim) {
    let name = unfinished(sim).unwrap().metadata.name.unwrap();
    sim.update::<PersistentVolume>("", &name, |volume| {
        volume.metadata.annotations.as_mut().unwrap().remove(CLONING_FROM);
    });
    sim.converge();
}

#[test]
fn a_clone_and_its_pod_wait_for_the_copy() {
    for seed in 0..4 {
        let mut sim = with_clone(cluster(), &json!({}));
        sim.apply(local_volume("free", "local-path", "5Gi", "n1"));
        sim.chaos(seed, 40, |sim| assert_eq!((bound_to(sim, "copy"), node(sim, "db")), (None, None)));
        sim.converge();
        assert_eq!((bound_to(&sim, "copy"), node(&sim, "db")), (None, None));
        let target = target(&sim);
        finish_copy(&mut sim);
        assert_eq!(node(&sim, "db"), Some(target));
    }
}

#[test]
fn a_source_that_cannot_be_copied_is_named() {
    for (patch, expected) in [
        (json!({"dataSourceRef": {"name": "typo"}}), "\"typo\" does not exist"),
        (json!({"dataSourceRef": {"name": "copy"}}), "\"copy\" is not bound"),
        (json!({"dataSourceRef": {"name": "static"}}), "static or CSI volume"),
        (json!({"dataSourceRef": {"namespace": "bank"}}), "another Namespace"),
        (json!({"dataSourceRef": {"apiGroup": "example.com", "kind": "Seed"}}), "Seed.example.com"),
        (json!({"resources": {"requests": {"storage": "1Mi"}}}), "requests more storage"),
    ] {
        let mut sim = cluster();
        sim.apply(local_volume("disk", "local-path", "5Gi", "n1"));
        sim.apply(local_volume("free", "local-path", "5Gi", "n1"));
        sim.apply(named_claim("static", "disk"));
        let mut sim = with_clone(sim, &json!({"spec": patch}));
        sim.converge();
        assert!(why_pending(&sim, "db").contains(expected), "{}", why_pending(&sim, "db"));
        assert_eq!((bound_to(&sim, "copy"), unfinished(&sim)), (None, None));
    }
}

#[test]
fn a_deleted_source_stays_until_its_clone_is_finished_or_deleted() {
    let endings: [fn(&mut Sim); 2] = [finish_copy, |sim| delete_claim(sim, "copy")];
    for end in endings {
        let mut sim = with_clone(cluster(), &json!({}));
        sim.converge();
        delete_claim(&mut sim, "data");
        assert!(bound_to(&sim, "data").is_some());
        end(&mut sim);
        assert_eq!(sim.find::<PersistentVolumeClaim>("default", "data"), None);
    }
}

#[test]
fn a_clone_leaves_a_lost_node_unless_the_user_selected_it() {
    for (patch, stays) in [(json!({}), false), (json!({"metadata": {"annotations": {SELECTED_NODE: "n1"}}}), true)] {
        let mut sim = with_clone(cluster(), &patch);
        sim.converge();
        let lost = target(&sim);
        sim.kill_node(&lost);
        sim.run();
        assert_eq!(target(&sim) == lost, stays);
        assert_eq!(stale_copies(&unfinished(&sim).unwrap()).contains(&lost), !stays);
    }
}
