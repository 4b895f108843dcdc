#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::Event;
use serde_json::{Value, json};

use super::*;
use crate::simulation::{Sim, object};

fn cluster() -> Sim {
    let mut sim = Sim::with_nodes(1);
    sim.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "other"}}));
    sim.settle();
    sim
}

/// Creates an object of the core group with these owners.
fn create(sim: &mut Sim, kind: Resource, namespace: &str, name: &str, owners: &[&ObjectKey]) -> ObjectKey {
    let reference = |key: &&ObjectKey| {
        let uid = sim.get(key).unwrap().0.uid().to_owned();
        json!({"apiVersion": "v1", "kind": key.kind.name(), "name": &*key.name, "uid": uid, "blockOwnerDeletion": true})
    };
    let owners: Vec<Value> = owners.iter().map(reference).collect();
    let mut manifest =
        json!({"apiVersion": "v1", "kind": kind.name(), "metadata": {"name": name, "ownerReferences": owners}});
    if !namespace.is_empty() {
        manifest["metadata"]["namespace"] = namespace.into();
    }
    if kind == Resource::Pod {
        manifest["spec"] = json!({"containers": [{"name": "c", "image": "web"}]});
    }
    sim.create(object(manifest));
    sim.run();
    ObjectKey::new(kind, namespace, name)
}

fn config_map(sim: &mut Sim, name: &str, owners: &[&ObjectKey]) -> ObjectKey {
    create(sim, Resource::ConfigMap, "default", name, owners)
}

fn terminate(sim: &mut Sim, key: &ObjectKey, foreground: bool) {
    let revision = sim.get(key).unwrap().1;
    sim.commit(vec![Write::Terminate { key: key.clone(), revision, foreground }]);
}

fn hold(sim: &mut Sim, key: &ObjectKey, held: bool) {
    sim.edit(key, |object| object.meta_mut().finalizers = held.then(|| vec!["example.com/hold".to_owned()]));
}

fn is_live(sim: &Sim, key: &ObjectKey) -> bool {
    sim.get(key).is_some_and(|(object, _)| object.meta().deletion_timestamp.is_none())
}

fn is_reported(sim: &Sim, key: &ObjectKey) -> bool {
    let is_about = |event: &Event| event.involved_object.name.as_deref() == Some(&*key.name);
    sim.list::<Event>().iter().any(|e| is_about(e) && e.reason.as_deref() == Some("OwnerRefInvalidNamespace"))
}

#[test]
fn a_cluster_scoped_object_outlives_a_namespaced_owner() {
    for foreground in [false, true] {
        let mut sim = cluster();
        let owner = config_map(&mut sim, "owner", &[]);
        let dependent = create(&mut sim, Resource::Namespace, "", "shop", &[&owner]);
        assert!(is_reported(&sim, &dependent));
        terminate(&mut sim, &owner, foreground);
        sim.run();
        sim.restart_leader();
        sim.run();
        assert!(sim.get(&owner).is_none() && is_live(&sim, &dependent), "foreground: {foreground}");
    }
}

#[test]
fn an_object_whose_name_is_not_valid_for_an_event_is_reported_too() {
    let mut sim = cluster();
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "u"});
    sim.apply(json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": "shop:reader", "ownerReferences": [owner]}}));
    sim.run();
    let role = ObjectKey::new(Resource::ClusterRole, "", "shop:reader");
    assert!(is_live(&sim, &role) && is_reported(&sim, &role));
}

#[test]
fn a_system_namespace_is_not_collected() {
    let mut sim = cluster();
    let owner = ObjectKey::new(Resource::Namespace, "", "other");
    let system = ObjectKey::new(Resource::Namespace, "", "default");
    let reference = crate::reconcile::controller_ref(owner.kind, sim.get(&owner).unwrap().0.meta());
    sim.edit(&system, |namespace| namespace.meta_mut().owner_references = Some(vec![reference]));
    terminate(&mut sim, &owner, false);
    sim.run();
    assert!(sim.get(&owner).is_none() && is_live(&sim, &system));
}

#[test]
fn an_owner_in_another_namespace_is_absent_except_for_objects_from_before_the_upgrade() {
    let mut sim = Sim::at_level(FIRST_FEATURE_LEVEL);
    sim.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "other"}}));
    let owner = create(&mut sim, Resource::ConfigMap, "other", "owner", &[]);
    let old = config_map(&mut sim, "old", &[&owner]);
    sim.set_feature_level(crate::simulation::latest_level());
    sim.run();
    let new = config_map(&mut sim, "new", &[&owner]);
    assert!(is_live(&sim, &old) && is_reported(&sim, &old));
    assert!(sim.get(&new).is_none() && is_reported(&sim, &new));
}

#[test]
fn all_owners_that_are_deleted_in_the_foreground_wait_for_a_shared_dependent() {
    let mut sim = cluster();
    let owners = ["a", "b"].map(|name| config_map(&mut sim, name, &[]));
    let shared = config_map(&mut sim, "shared", &[&owners[0], &owners[1]]);
    hold(&mut sim, &shared, true);
    owners.iter().for_each(|owner| terminate(&mut sim, owner, true));
    sim.run();
    assert!(!is_live(&sim, &shared) && owners.iter().all(|owner| sim.get(owner).is_some()));
    hold(&mut sim, &shared, false);
    sim.run();
    assert!(owners.iter().all(|owner| sim.get(owner).is_none()));
}

#[test]
fn foreground_deletion_waits_for_what_a_running_pod_owns() {
    let mut sim = cluster();
    let owner = config_map(&mut sim, "owner", &[]);
    let pod = create(&mut sim, Resource::Pod, "default", "p", &[&owner]);
    let leaf = config_map(&mut sim, "leaf", &[&pod]);
    hold(&mut sim, &leaf, true);
    terminate(&mut sim, &owner, true);
    sim.run();
    assert!(!is_live(&sim, &leaf) && sim.get(&pod).is_some() && sim.get(&owner).is_some());
    hold(&mut sim, &leaf, false);
    sim.run();
    assert!(sim.get(&owner).is_none());
}
