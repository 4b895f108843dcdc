#![allow(clippy::unwrap_used, missing_docs)]

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use serde_json::{Value, json};
use trellis_apiserver::ops::ApiError;
use trellis_model::storage::{DIRECTORY_DELETED, SELECTED_NODE, claim_phase, provisioned_on, volume_name};
use trellis_model::{Resource, Subresource, Typed};

use crate::reconcile::{ObjectKey, Write};
use crate::simulation::{Sim, rounds};

pub(super) fn spec(class: Option<&str>, mode: &str) -> Value {
    json!({"storageClassName": class, "accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}})
}

pub(super) fn claim(name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "namespace": "default"}, "spec": spec})
}

fn pod_with(name: &str, volume: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "default"},
        "spec": {"containers": [{"name": "a", "image": "i"}], "volumes": [volume]}})
}

pub(super) fn pod(name: &str, claim: &str) -> Value {
    pod_with(name, &json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}}))
}

pub(super) fn local_volume(name: &str, class: &str, size: &str, node: &str) -> Value {
    let on_node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
    json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {
        "storageClassName": class, "accessModes": ["ReadWriteOnce"], "capacity": {"storage": size},
        "local": {"path": "/data"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}}}})
}

pub(super) fn cluster() -> Sim {
    let mut sim = Sim::new().with_live_nodes();
    for node in ["n0", "n1", "n2"] {
        sim.create(crate::simulation::node(node, "4", "8Gi"));
        sim.update::<k8s_openapi::api::core::v1::Node>("", node, |node| {
            let names = trellis_model::capabilities::Capabilities::supported().names();
            node.status.get_or_insert_default().declared_features = Some(names);
        });
    }
    sim
}

pub(super) fn node(sim: &Sim, pod: &str) -> Option<String> {
    sim.find::<Pod>("default", pod).unwrap().spec.unwrap().node_name
}

pub(super) fn why_pending(sim: &Sim, pod: &str) -> String {
    let conditions = sim.find::<Pod>("default", pod).unwrap().status.unwrap().conditions.unwrap();
    conditions.into_iter().find(|c| c.type_ == "PodScheduled").unwrap().message.unwrap()
}

pub(super) fn volume_of(sim: &Sim, claim: &str) -> PersistentVolume {
    sim.find("", volume_name(&sim.find("default", claim).unwrap()).unwrap()).unwrap()
}

/// Gives the node the agent of that release.
pub(super) fn install(sim: &mut Sim, node: &str, release: &str) {
    sim.update::<k8s_openapi::api::core::v1::Node>("", node, |node| {
        let info = node.status.as_mut().unwrap().node_info.get_or_insert_default();
        info.kubelet_version = format!("v1.37.0+trellis-{release}");
    });
}

pub(super) fn claim_on(node: &str, name: &str, class: &str) -> Value {
    let mut manifest = claim(name, &spec(Some(class), "ReadWriteOnce"));
    manifest["metadata"]["annotations"][SELECTED_NODE] = node.into();
    manifest
}

pub(super) fn named_claim(name: &str, volume: &str) -> Value {
    let mut manifest = claim(name, &spec(Some("local-path"), "ReadWriteOnce"));
    manifest["spec"]["volumeName"] = volume.into();
    manifest
}

/// Creates a claim, and returns the name of its new volume on n0.
pub(super) fn provisioned(sim: &mut Sim, claim: &str, class: &str) -> String {
    sim.apply(claim_on("n0", claim, class));
    sim.run();
    bound_to(sim, claim).unwrap()
}

pub(super) fn delete_claim(sim: &mut Sim, name: &str) {
    sim.run();
    terminate::<PersistentVolumeClaim>(sim, "default", name);
    sim.run();
}

pub(super) fn bound_to(sim: &Sim, claim: &str) -> Option<String> {
    let claim: PersistentVolumeClaim = sim.find("default", claim).unwrap();
    volume_name(&claim).filter(|_| claim_phase(&claim) == "Bound").map(str::to_owned)
}

pub(super) fn reference(sim: &Sim, claim: &str) -> Value {
    let uid = sim.find::<PersistentVolumeClaim>("default", claim).unwrap().metadata.uid;
    json!({"namespace": "default", "name": claim, "uid": uid})
}

pub(super) fn volume(sim: &Sim, name: &str) -> PersistentVolume {
    sim.find("", name).unwrap()
}

pub(super) fn volume_key(name: &str) -> ObjectKey {
    ObjectKey::new(Resource::PersistentVolume, "", name)
}

/// The manifest that an administrator saves, with its status.
pub(super) fn saved(volume: &PersistentVolume) -> PersistentVolume {
    let mut manifest = volume.clone();
    manifest.metadata.finalizers = None;
    manifest
}

/// A JSON merge patch.
pub(super) fn merge(target: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => fields.iter().for_each(|(name, value)| merge(&mut target[name], value)),
        None => *target = patch.clone(),
    }
}

/// A user's patch of the spec.
pub(super) fn patch_volume(sim: &mut Sim, name: &str, patch: &Value) -> Result<(), ApiError> {
    sim.request::<PersistentVolume>(&volume_key(name), Subresource::Main, |volume| {
        let mut spec = serde_json::to_value(&volume.spec).unwrap();
        merge(&mut spec, patch);
        volume.spec = serde_json::from_value(spec).unwrap();
    })
}

pub(super) fn terminate<T: Typed>(sim: &mut Sim, namespace: &str, name: &str) {
    sim.deliver();
    let write = sim.engine.cache().get::<T>(namespace, name).unwrap().delete();
    sim.commit(vec![write]);
}

#[test]
fn pods_that_share_a_claim_get_one_volume_on_their_node_whenever_the_leader_is_lost() {
    for seed in 0..rounds(2, 10) {
        let mut sim = cluster();
        for name in ["a", "b"] {
            sim.apply(claim(name, &spec(None, "ReadWriteOnce")));
            (0..3).for_each(|i| sim.apply(pod(&format!("{name}{i}"), name)));
        }
        sim.chaos(seed, 200, |sim| assert!(sim.list::<PersistentVolume>().len() <= 2));
        sim.converge();
        for name in ["a", "b"] {
            let volume = volume_of(&sim, name);
            assert!((0..3).all(|i| node(&sim, &format!("{name}{i}")).as_deref() == provisioned_on(&volume)));
            assert_eq!(volume.status.unwrap().phase.unwrap(), "Bound");
        }
    }
}

#[test]
fn each_static_volume_goes_to_one_claim_whenever_the_leader_is_lost() {
    for seed in 0..rounds(2, 10) {
        let mut sim = cluster();
        sim.apply(json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "disks"},
            "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}));
        for i in 0..3 {
            sim.apply(local_volume(&format!("n{i}"), "disks", "1Gi", &format!("n{i}")));
            sim.apply(claim(&format!("c{i}"), &spec(Some("disks"), "ReadWriteOnce")));
            sim.apply(pod(&format!("p{i}"), &format!("c{i}")));
        }
        sim.chaos(seed, 200, |_| {});
        sim.converge();
        let nodes: BTreeSet<_> = (0..3).map(|i| node(&sim, &format!("p{i}")).unwrap()).collect();
        assert_eq!(nodes.len(), 3);
        assert!((0..3).all(|i| volume_of(&sim, &format!("c{i}")).metadata.name == node(&sim, &format!("p{i}"))));
    }
}

#[test]
fn an_immediate_claim_takes_the_smallest_volume_that_fits_and_its_data_is_retained() {
    let mut sim = cluster();
    for (name, size) in [("large", "9Gi"), ("right", "2Gi"), ("small", "1Mi")] {
        sim.apply(local_volume(name, "manual", size, "n1"));
    }
    sim.apply(claim("c", &spec(Some("manual"), "ReadWriteOnce")));
    sim.converge();
    assert_eq!(volume_of(&sim, "c").metadata.name.unwrap(), "right");
    terminate::<PersistentVolumeClaim>(&mut sim, "default", "c");
    sim.apply(claim("next", &spec(Some("manual"), "ReadWriteOnce")));
    sim.converge();
    assert_eq!(sim.find::<PersistentVolume>("", "right").unwrap().status.unwrap().phase.unwrap(), "Released");
    assert_eq!(volume_of(&sim, "next").metadata.name.unwrap(), "large");
}

#[test]
fn a_pod_whose_volume_is_on_a_dead_node_waits_and_says_why() {
    let mut sim = cluster();
    sim.apply(claim("data", &spec(None, "ReadWriteOnce")));
    sim.apply(pod("first", "data"));
    sim.converge();
    let home = node(&sim, "first").unwrap();
    sim.kill_node(&home);
    sim.run();
    sim.apply(pod("second", "data"));
    sim.run();
    assert_eq!((node(&sim, "second"), sim.list::<PersistentVolume>().len()), (None, 1));
    let why = why_pending(&sim, "second");
    assert!(why.contains(&format!("claim \"data\" is on node {home}")), "{why}");
}

#[test]
fn a_claim_in_use_is_protected_and_its_volume_goes_once_the_agent_has_deleted_the_data() {
    let mut sim = cluster();
    sim.apply(claim("data", &spec(None, "ReadWriteOncePod")));
    sim.apply(pod("a", "data"));
    sim.apply(pod("b", "data"));
    sim.converge();
    assert!(node(&sim, "a").is_some() && why_pending(&sim, "b").contains("ReadWriteOncePod"));
    let name = volume_of(&sim, "data").metadata.name.unwrap();
    terminate::<PersistentVolumeClaim>(&mut sim, "default", "data");
    sim.run();
    assert_eq!(sim.list::<PersistentVolumeClaim>().len(), 1);
    sim.delete(&ObjectKey::new(Resource::Pod, "default", "a"));
    sim.run();
    assert_eq!((sim.list::<PersistentVolumeClaim>().len(), sim.list::<PersistentVolume>().len()), (0, 1));
    sim.update::<PersistentVolume>("", &name, |volume| {
        volume.status.as_mut().unwrap().reason = Some(DIRECTORY_DELETED.into())
    });
    sim.converge();
    assert!(sim.list::<PersistentVolume>().is_empty());
}

#[test]
fn an_ephemeral_volume_has_a_claim_as_long_as_its_pod_exists() {
    let mut sim = cluster();
    let mut manifest = pod_with(
        "p",
        &json!({"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": spec(None, "ReadWriteOnce")}}}),
    );
    manifest["spec"]["nodeName"] = "n2".into();
    sim.apply(manifest);
    sim.chaos(1, 100, |_| {});
    sim.converge();
    assert_eq!(provisioned_on(&volume_of(&sim, "p-v")), Some("n2"));
    sim.delete(&ObjectKey::new(Resource::Pod, "default", "p"));
    sim.converge();
    assert!(sim.list::<PersistentVolumeClaim>().is_empty());
}

#[test]
fn a_pod_that_is_deleted_in_the_foreground_does_not_protect_the_claim_that_it_waits_for() {
    let mut sim = cluster();
    let template = json!({"spec": spec(None, "ReadWriteOnce")});
    sim.apply(pod_with("p", &json!({"name": "v", "ephemeral": {"volumeClaimTemplate": template}})));
    sim.converge();
    assert!(node(&sim, "p").is_some());
    let key = ObjectKey::new(Resource::Pod, "default", "p");
    let (_, revision) = sim.get(&key).unwrap();
    sim.commit(vec![Write::Terminate { key, revision, foreground: true }]);
    sim.settle();
    assert_eq!((sim.list::<Pod>().len(), sim.list::<PersistentVolumeClaim>().len()), (0, 0));
}
