//! Binding, scheduling and reclaiming with an external provisioner.
#![allow(clippy::unwrap_used, missing_docs)]

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use serde_json::{Value, json};
use trellis_model::storage::{PROVISIONED_BY, SELECTED_NODE, csi, volume_phase};
use trellis_model::{Resource, Subresource};

use super::tests::*;
use crate::reconcile::ObjectKey;
use crate::simulation::Sim;

pub(super) const DRIVER: &str = "csi.example.com";

pub(super) fn storage_object(kind: &str, name: &str, fields: &Value) -> Value {
    let mut object = json!({"apiVersion": "storage.k8s.io/v1", "kind": kind, "metadata": {"name": name}});
    merge(&mut object, fields);
    object
}

pub(super) fn register(sim: &mut Sim, node: &str, limit: u32) {
    let driver = json!({"name": DRIVER, "nodeID": node, "allocatable": {"count": limit}});
    sim.apply(storage_object("CSINode", node, &json!({"spec": {"drivers": [driver]}})));
}

pub(super) fn csi_volume(name: &str, handle: &str, mode: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {
        "storageClassName": "csi", "accessModes": [mode], "capacity": {"storage": "1Gi"},
        "csi": {"driver": DRIVER, "volumeHandle": handle}}})
}

fn with_class(mode: &str, driver: &Value) -> Sim {
    let mut sim = cluster();
    sim.apply(storage_object("CSIDriver", DRIVER, &json!({"spec": driver})));
    let class = json!({"provisioner": DRIVER, "volumeBindingMode": mode, "allowVolumeExpansion": true});
    sim.apply(storage_object("StorageClass", "csi", &class));
    sim
}

fn add_claim(sim: &mut Sim, name: &str) {
    sim.apply(claim(name, &spec(Some("csi"), "ReadWriteOnce")));
}

fn annotation(sim: &Sim, claim: &str, key: &str) -> Option<String> {
    sim.find::<PersistentVolumeClaim>("default", claim).unwrap().metadata.annotations?.remove(key)
}

/// The volume that a provisioner would create for the claim.
fn provisioners_volume(sim: &Sim, claim: &str) -> Value {
    assert_eq!(annotation(sim, claim, csi::STORAGE_PROVISIONER[0]).as_deref(), Some(DRIVER));
    let claim_ref = reference(sim, claim);
    let name = format!("pvc-{}", claim_ref["uid"].as_str().unwrap());
    let mut volume = csi_volume(&name, &name, "ReadWriteOnce");
    let spec = json!({"claimRef": claim_ref, "persistentVolumeReclaimPolicy": "Delete"});
    merge(&mut volume, &json!({"metadata": {"annotations": {PROVISIONED_BY: DRIVER}}, "spec": spec}));
    if let Some(node) = annotation(sim, claim, SELECTED_NODE) {
        volume["spec"]["nodeAffinity"] = local_volume("", "", "", &node)["spec"]["nodeAffinity"].take();
    }
    volume
}

fn provision(sim: &mut Sim, claim: &str) -> String {
    let manifest = provisioners_volume(sim, claim);
    create_volume(sim, manifest)
}

fn create_volume(sim: &mut Sim, manifest: Value) -> String {
    let name = manifest["metadata"]["name"].as_str().unwrap().to_owned();
    sim.apply(manifest);
    sim.run();
    name
}

#[test]
fn a_pod_waits_for_its_provisioner_and_keeps_its_room_meanwhile() {
    let mut sim = with_class("WaitForFirstConsumer", &json!({}));
    register(&mut sim, "n1", 9);
    add_claim(&mut sim, "data");
    sim.run();
    assert_eq!(annotation(&sim, "data", csi::STORAGE_PROVISIONER[0]), None);
    let large = |mut pod: Value| {
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "3"}});
        pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "n1"});
        pod
    };
    sim.apply(large(pod("db", "data")));
    sim.converge();
    assert_eq!((annotation(&sim, "data", SELECTED_NODE).as_deref(), node(&sim, "db")), (Some("n1"), None));
    let mut rival = large(pod("rival", "unused"));
    rival["spec"]["volumes"] = json!([]);
    sim.apply(rival);
    sim.run();
    assert_eq!(node(&sim, "rival"), None);
    let name = provision(&mut sim, "data");
    assert_eq!((bound_to(&sim, "data"), node(&sim, "db").as_deref()), (Some(name), Some("n1")));
}

#[test]
fn a_clone_is_left_to_the_provisioner_and_its_pod_follows_the_volume() {
    let mut sim = with_class("Immediate", &json!({}));
    for name in ["n0", "n1", "n2"] {
        register(&mut sim, name, 9);
    }
    let mut clone = claim("copy", &spec(Some("csi"), "ReadWriteOnce"));
    clone["spec"]["dataSource"] = json!({"kind": "PersistentVolumeClaim", "name": "data"});
    sim.apply(clone);
    sim.apply(pod("db", "copy"));
    sim.converge();
    assert_eq!((annotation(&sim, "copy", SELECTED_NODE), node(&sim, "db")), (None, None));
    let mut volume = provisioners_volume(&sim, "copy");
    volume["spec"]["nodeAffinity"] = local_volume("", "", "", "n2")["spec"]["nodeAffinity"].take();
    let name = create_volume(&mut sim, volume);
    sim.converge();
    assert_eq!((bound_to(&sim, "copy"), node(&sim, "db").as_deref()), (Some(name), Some("n2")));
}

#[test]
fn a_snapshot_is_restored_by_the_provisioner() {
    for field in ["dataSource", "dataSourceRef"] {
        let mut sim = with_class("Immediate", &json!({}));
        let mut restored = claim("restored", &spec(Some("csi"), "ReadWriteOnce"));
        restored["spec"][field] = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
        sim.apply(restored);
        sim.converge();
        assert_eq!(bound_to(&sim, "restored"), None);
        let name = provision(&mut sim, "restored");
        assert_eq!(bound_to(&sim, "restored"), Some(name));
    }
}

#[test]
fn a_pod_is_scheduled_by_capacity_and_again_when_provisioning_fails() {
    let mut sim = with_class("WaitForFirstConsumer", &json!({"storageCapacity": true}));
    let offer = |sim: &mut Sim, node: &str, size: &str| {
        let fields = json!({"metadata": {"namespace": "default"}, "storageClassName": "csi", "capacity": size,
            "nodeTopology": {"matchLabels": {"kubernetes.io/hostname": node}}});
        sim.apply(storage_object("CSIStorageCapacity", &format!("{node}-{}", size.to_lowercase()), &fields));
    };
    for name in ["n0", "n1"] {
        register(&mut sim, name, 9);
        offer(&mut sim, name, "1Mi");
    }
    offer(&mut sim, "n2", "9Gi");
    add_claim(&mut sim, "data");
    sim.apply(pod("db", "data"));
    sim.converge();
    let why = why_pending(&sim, "db");
    assert!(why.contains("2 node(s) did not have enough free storage"), "{why}");
    assert!(why.contains("1 node(s) didn't have the CSI driver csi.example.com"), "{why}");

    offer(&mut sim, "n0", "1Gi");
    sim.run();
    assert_eq!(annotation(&sim, "data", SELECTED_NODE).as_deref(), Some("n0"));
    sim.delete(&ObjectKey::new(Resource::CSIStorageCapacity, "default", "n0-1gi"));
    offer(&mut sim, "n1", "1Gi");
    sim.update::<PersistentVolumeClaim>("default", "data", |claim| {
        claim.metadata.annotations.as_mut().unwrap().remove(SELECTED_NODE);
    });
    sim.run();
    provision(&mut sim, "data");
    assert_eq!(node(&sim, "db").as_deref(), Some("n1"));
}

#[test]
fn a_node_takes_no_more_volumes_than_its_driver_allows() {
    let mut sim = with_class("Immediate", &json!({}));
    register(&mut sim, "n0", 2);
    register(&mut sim, "n1", 9);
    super::tests::install(&mut sim, "n1", "0.8.0");
    for name in ["a", "b", "c"] {
        add_claim(&mut sim, name);
        sim.run();
        provision(&mut sim, name);
    }
    for (name, claim) in [("a", "a"), ("b", "b"), ("c", "c"), ("d", "a")] {
        sim.apply(pod(name, claim));
    }
    sim.converge();
    assert_eq!(["a", "b", "c", "d"].map(|name| node(&sim, name).is_some()), [true, true, false, true]);
    let why = why_pending(&sim, "c");
    assert!(why.contains("exceed max volume count") && why.contains("must be upgraded"), "{why}");
    sim.delete(&ObjectKey::new(Resource::Pod, "default", "b"));
    sim.run();
    assert_eq!(sim.find::<Pod>("default", "c").unwrap().spec.unwrap().node_name.as_deref(), Some("n0"));
}

#[test]
fn a_provisioner_is_told_to_delete_only_what_a_claim_has_released_or_never_used() {
    let mut sim = with_class("Immediate", &json!({}));
    ["used", "cancelled", "overtaken", "edited"].iter().for_each(|name| add_claim(&mut sim, name));
    sim.run();
    let phase = |sim: &Sim, name: &str| volume_phase(&volume(sim, name)).to_owned();

    let used = provision(&mut sim, "used");
    let mut manifest = saved(&volume(&sim, &used));
    delete_claim(&mut sim, "used");
    assert_eq!(phase(&sim, &used), "Released");
    sim.delete(&volume_key(&used));
    manifest.metadata.uid = None;
    sim.create(manifest);
    sim.run();
    assert_eq!(phase(&sim, &used), "Failed", "a saved manifest");

    let edited = provision(&mut sim, "edited");
    patch_volume(&mut sim, &edited, &json!({"claimRef": {"name": "mistyped", "uid": "1"}})).unwrap();
    sim.run();
    assert_eq!(phase(&sim, &edited), "Failed");

    let (cancelled, overtaken) = (provisioners_volume(&sim, "cancelled"), provisioners_volume(&sim, "overtaken"));
    delete_claim(&mut sim, "cancelled");
    create_volume(&mut sim, csi_volume("static", "static", "ReadWriteOnce"));
    assert_eq!(bound_to(&sim, "overtaken").as_deref(), Some("static"));
    let late = [cancelled, overtaken].map(|manifest| create_volume(&mut sim, manifest));
    sim.converge();
    assert_eq!(late.map(|name| phase(&sim, &name)), ["Released", "Released"]);
}

#[test]
fn resizing_and_modifying_are_left_to_the_drivers_sidecars() {
    let mut sim = with_class("Immediate", &json!({}));
    let class = json!({"driverName": DRIVER, "parameters": {"iops": "9"}});
    sim.apply(storage_object("VolumeAttributesClass", "gold", &class));
    add_claim(&mut sim, "data");
    sim.run();
    let name = provision(&mut sim, "data");
    let key = ObjectKey::new(Resource::PersistentVolumeClaim, "default", "data");
    sim.request::<PersistentVolumeClaim>(&key, Subresource::Main, |claim| {
        let spec = claim.spec.as_mut().unwrap();
        spec.resources = serde_json::from_value(json!({"requests": {"storage": "2Gi"}})).unwrap();
        spec.volume_attributes_class_name = Some("gold".into());
    })
    .unwrap();
    let resizing =
        PersistentVolumeClaimCondition { type_: "Resizing".into(), status: "True".into(), ..Default::default() };
    sim.update::<PersistentVolumeClaim>("default", "data", |claim| {
        claim.status.as_mut().unwrap().conditions = Some(vec![resizing.clone()]);
    });
    sim.run();
    terminate::<VolumeAttributesClass>(&mut sim, "", "gold");
    sim.converge();
    assert_eq!(
        sim.find::<PersistentVolumeClaim>("default", "data").unwrap().status.unwrap().conditions,
        Some(vec![resizing])
    );
    assert_eq!(trellis_model::storage::capacity(&sim.find::<PersistentVolume>("", &name).unwrap()).to_string(), "1Gi");
    assert!(sim.find::<VolumeAttributesClass>("", "gold").is_some());
    delete_claim(&mut sim, "data");
    assert!(sim.find::<VolumeAttributesClass>("", "gold").is_none());
}
