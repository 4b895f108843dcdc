#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};
use trellis_apiserver::ops::ApiError;
use trellis_model::storage::expansion::{self, Report};
use trellis_model::storage::{self, BIND_COMPLETED};
use trellis_model::{Resource, Subresource};

use super::tests::*;
use crate::reconcile::ObjectKey;
use crate::simulation::{Sim, object};

fn find_claim(sim: &Sim, name: &str) -> PersistentVolumeClaim {
    sim.find("default", name).unwrap()
}

fn class(name: &str, provisioner: &str, parameters: &Value) -> Value {
    json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
        "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
        "parameters": parameters})
}

fn limited_class() -> Value {
    class("limited", storage::LOCAL_PROVISIONER, &json!({"enforceSize": "true"}))
}

#[test]
fn a_volume_is_matched_by_kubernetes_rules() {
    let reserved = json!({"namespace": "default", "name": "c"});
    let named = json!({"volumeName": "v"});
    let selector = json!({"matchLabels": {"a": "b"}});
    let small = json!({"storage": "1Mi"});
    // Changes to the spec of a fitting volume and claim, and whether they are then bound.
    let cases = [
        (json!({}), json!({}), true),
        (json!({"capacity": small}), json!({}), false),
        (json!({"storageClassName": "other"}), json!({}), false),
        (json!({"volumeMode": "Block"}), json!({}), false),
        (json!({"accessModes": ["ReadOnlyMany"]}), json!({}), false),
        (json!({"volumeAttributesClassName": "gold"}), json!({}), false),
        (json!({}), json!({"selector": selector}), false),
        (json!({}), json!({"selector": selector, "volumeName": "v"}), true),
        (json!({"capacity": small}), named.clone(), false),
        (json!({"storageClassName": "other"}), named.clone(), false),
        (json!({"claimRef": reserved, "storageClassName": "other"}), json!({"selector": selector}), true),
        (json!({"claimRef": reserved, "capacity": small}), json!({}), false),
        (json!({"claimRef": reserved, "accessModes": ["ReadOnlyMany"]}), json!({}), false),
        (json!({"claimRef": reserved, "capacity": small, "accessModes": ["ReadOnlyMany"]}), named.clone(), true),
        (json!({"claimRef": {"namespace": "default", "name": "c", "uid": "earlier"}}), named.clone(), false),
        (json!({"claimRef": {"namespace": "default", "name": "other"}}), named, false),
    ];
    for (volume_change, claim_change, binds) in cases {
        let mut sim = Sim::new();
        let mut offered = local_volume("v", "manual", "1Gi", "n0");
        let mut wanted = claim("c", &spec(Some("manual"), "ReadWriteOnce"));
        merge(&mut offered["spec"], &volume_change);
        merge(&mut wanted["spec"], &claim_change);
        sim.apply(offered);
        sim.apply(wanted);
        sim.run();
        assert_eq!(bound_to(&sim, "c").is_some(), binds, "{volume_change} {claim_change}");
        assert_eq!(storage::volume_phase(&volume(&sim, "v")) == "Bound", binds);
    }
}

#[test]
fn an_immediate_claim_prefers_fewer_access_modes_to_a_smaller_size() {
    let mut sim = cluster();
    let mut versatile = local_volume("versatile", "manual", "1Gi", "n0");
    versatile["spec"]["accessModes"] = json!(["ReadWriteOnce", "ReadWriteMany"]);
    sim.apply(versatile);
    sim.apply(local_volume("plain", "manual", "5Gi", "n0"));
    sim.apply(claim("c", &spec(Some("manual"), "ReadWriteOnce")));
    sim.converge();
    assert_eq!(bound_to(&sim, "c").unwrap(), "plain");
}

#[test]
fn a_volume_whose_claim_took_another_is_freed_and_keeps_its_data() {
    let mut sim = cluster();
    let spare = provisioned(&mut sim, "old", "local-path");
    provisioned(&mut sim, "busy", "local-path");
    let edit = json!({"claimRef": reference(&sim, "busy")});
    patch_volume(&mut sim, &spare, &edit).unwrap();
    sim.converge();
    let freed = volume(&sim, &spare);
    assert_eq!((storage::volume_phase(&freed), storage::claim_uid(&freed)), ("Available", None));
    assert_eq!(storage::claim_phase(&find_claim(&sim, "old")), "Lost");
}

#[test]
fn a_lost_claim_takes_only_its_own_volume_again() {
    let mut sim = cluster();
    sim.apply(local_volume("own", "manual", "1Gi", "n0"));
    sim.apply(claim("c", &spec(Some("manual"), "ReadWriteOnce")));
    sim.run();
    sim.delete(&volume_key("own"));
    sim.apply(local_volume("other", "manual", "1Gi", "n0"));
    sim.apply(pod("p", "c"));
    sim.converge();
    let status = find_claim(&sim, "c").status.unwrap();
    assert_eq!((status.phase.as_deref(), status.capacity), (Some("Lost"), None));
    assert!(why_pending(&sim, "p").contains("has lost its volume"));
    sim.apply(claim("a", &spec(Some("manual"), "ReadWriteOnce")));
    sim.apply(claim("b", &spec(Some("manual"), "ReadWriteOnce")));
    sim.apply(local_volume("own", "manual", "1Gi", "n0"));
    sim.converge();
    assert_eq!((bound_to(&sim, "c").as_deref(), node(&sim, "p").as_deref()), (Some("own"), Some("n0")));
}

#[test]
fn a_saved_claim_without_its_volume_is_not_given_an_empty_one() {
    let mut sim = cluster();
    let mut manifest = claim("c", &spec(None, "ReadWriteOnce"));
    manifest["metadata"]["annotations"][BIND_COMPLETED] = "yes".into();
    sim.apply(manifest);
    sim.apply(pod("p", "c"));
    sim.converge();
    assert_eq!((storage::claim_phase(&find_claim(&sim, "c")), node(&sim, "p")), ("Lost", None));
}

#[test]
fn a_pods_smaller_claim_chooses_first() {
    let mut sim = cluster();
    sim.apply(class("disks", "kubernetes.io/no-provisioner", &Value::Null));
    sim.apply(local_volume("two", "disks", "2Gi", "n1"));
    sim.apply(local_volume("three", "disks", "3Gi", "n1"));
    let mut larger = claim("larger", &spec(Some("disks"), "ReadWriteOnce"));
    larger["spec"]["resources"]["requests"]["storage"] = "2Gi".into();
    sim.apply(larger);
    sim.apply(claim("smaller", &spec(Some("disks"), "ReadWriteOnce")));
    let mut manifest = pod("p", "larger");
    let second = json!({"name": "w", "persistentVolumeClaim": {"claimName": "smaller"}});
    manifest["spec"]["volumes"].as_array_mut().unwrap().push(second);
    sim.apply(manifest);
    sim.converge();
    assert_eq!([bound_to(&sim, "smaller").unwrap(), bound_to(&sim, "larger").unwrap()], ["two", "three"]);
}

#[test]
fn a_selected_node_gets_the_volume_and_the_pod() {
    for seed in 0..2 {
        let mut sim = cluster();
        sim.settle();
        sim.apply(local_volume("free", "local-path", "1Gi", "n0"));
        sim.apply(claim_on("n2", "c", "local-path"));
        sim.apply(pod("p", "c"));
        sim.apply(claim_on("absent", "waits", "local-path"));
        sim.apply(pod("q", "waits"));
        sim.chaos(seed, 50, |_| {});
        sim.converge();
        assert_eq!(
            (storage::provisioned_on(&volume_of(&sim, "c")), node(&sim, "p").as_deref()),
            (Some("n2"), Some("n2"))
        );
        assert!(why_pending(&sim, "q").contains("selected node of claim \"waits\" (absent)"));
    }
}

fn placed(sim: &Sim) -> Vec<String> {
    let pods = sim.pods().into_iter().filter(|pod| pod.spec.as_ref().unwrap().node_name.is_some());
    pods.map(|pod| pod.metadata.name.unwrap()).collect()
}

#[test]
fn one_pod_at_a_time_gets_a_once_pod_claim_and_an_unschedulable_one_does_not_block_it() {
    for seed in 0..3 {
        let mut sim = cluster();
        sim.apply(claim("c", &spec(None, "ReadWriteOncePod")));
        let mut stuck = pod("a-stuck", "c");
        stuck["spec"]["nodeSelector"] = json!({"no": "node"});
        sim.apply(stuck);
        (0..4).for_each(|i| sim.apply(pod(&format!("p{i}"), "c")));
        for _ in 0..3 {
            sim.chaos(seed, 80, |sim| assert!(placed(sim).len() <= 1));
            sim.run();
            let [holder] = placed(&sim).try_into().unwrap();
            sim.delete(&ObjectKey::new(Resource::Pod, "default", holder));
        }
    }
}

#[test]
fn the_holder_of_a_once_pod_claim_is_preempted() {
    let mut sim = cluster();
    sim.apply(json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "high"}, "value": 9}));
    sim.apply(claim("c", &spec(None, "ReadWriteOncePod")));
    sim.apply(pod("low", "c"));
    sim.converge();
    sim.apply(pod("also-low", "c"));
    let mut high = pod("high", "c");
    high["spec"]["priorityClassName"] = "high".into();
    sim.apply(high);
    sim.converge();
    assert_eq!((placed(&sim), sim.find::<Pod>("default", "low")), (vec!["high".to_owned()], None));
}

#[test]
fn the_default_class_is_created_once() {
    let mut sim = cluster();
    sim.converge();
    sim.delete(&ObjectKey::new(Resource::StorageClass, "", "local-path"));
    sim.converge();
    assert!(sim.list::<StorageClass>().is_empty());
}

#[test]
fn an_outdated_agent_gets_no_new_volume() {
    let mut sim = cluster();
    install(&mut sim, "n0", "0.8.0");
    sim.apply(claim_on("n0", "data", "local-path"));
    sim.converge();
    assert!(sim.list::<PersistentVolume>().is_empty());
    install(&mut sim, "n0", "0.9.0");
    sim.converge();
    assert_eq!(sim.list::<PersistentVolume>().len(), 1);
}

#[test]
fn enforce_size_takes_only_true_or_false() {
    let mut sim = Sim::new();
    let refused = sim.try_create(object(class("bad", storage::LOCAL_PROVISIONER, &json!({"enforceSize": "yes"}))));
    assert!(refused.refusal().unwrap().1.to_string().contains("parameters.enforceSize"));
}

#[test]
fn node_path_chooses_the_directory_for_good() {
    let fast = |path: &str| class("fast", storage::LOCAL_PROVISIONER, &json!({"nodePath": path}));
    let refusal = |mut sim: Sim, path| sim.try_create(object(fast(path))).refusal().unwrap().1.to_string();
    assert!(refusal(Sim::new(), "mnt").contains("parameters.nodePath"));
    let mut sim = cluster();
    sim.apply(fast("/mnt/persistent-volumes/"));
    let name = provisioned(&mut sim, "c", "fast");
    let made = volume(&sim, &name);
    assert_eq!(storage::data_path(&made), Some(format!("/mnt/persistent-volumes/trellis-volumes/{name}").into()));
    assert_eq!(storage::directory_name(&made).as_ref(), Some(&name));
    assert!(storage::has_own_directory(&made));
    let edit =
        sim.request::<k8s_openapi::api::core::v1::PersistentVolume>(&volume_key(&name), Subresource::Main, |volume| {
            volume.metadata.annotations.as_mut().unwrap().remove(storage::node_path::ANNOTATION);
        });
    assert!(edit.unwrap_err().to_string().contains("immutable"));
}

fn request(sim: &mut Sim, size: &str) -> Result<(), ApiError> {
    let key = ObjectKey::new(Resource::PersistentVolumeClaim, "default", "c");
    sim.request::<PersistentVolumeClaim>(&key, Subresource::Main, |claim| {
        let requests = [("storage".to_owned(), Quantity(size.to_owned()))].into();
        claim.spec.as_mut().unwrap().resources.as_mut().unwrap().requests = Some(requests);
    })?;
    sim.converge();
    Ok(())
}

/// The claim's capacity and conditions.
fn progress(sim: &Sim) -> String {
    let status = find_claim(sim, "c").status.unwrap();
    let conditions = status.conditions.into_iter().flatten().map(|condition| condition.type_);
    std::iter::once(status.capacity.unwrap()["storage"].0.clone()).chain(conditions).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_size_limited_claim_shows_its_new_size_only_when_the_node_reports_it() {
    let mut sim = cluster();
    sim.apply(limited_class());
    let name = provisioned(&mut sim, "c", "limited");
    let report = |sim: &mut Sim, report: Report| {
        let change = |volume: &mut _| *volume = expansion::with_report(volume, &report);
        sim.request(&volume_key(&name), Subresource::Status, change).unwrap();
        sim.converge();
        progress(sim)
    };
    request(&mut sim, "9Ti").unwrap();
    assert_eq!(progress(&sim), "1Gi Resizing");
    assert_eq!(report(&mut sim, Report::Failed("too large; really".to_owned())), "1Gi NodeResizeError");
    assert!(request(&mut sim, "1Gi").is_err());
    request(&mut sim, "2Gi").unwrap();
    assert_eq!(progress(&sim), "1Gi Resizing");
    assert_eq!(report(&mut sim, Report::NeedsRestart), "1Gi FileSystemResizePending");
    assert_eq!(report(&mut sim, Report::Done), "2Gi");
    patch_volume(&mut sim, &name, &json!({"capacity": {"storage": "3Gi"}})).unwrap();
    sim.converge();
    assert_eq!(progress(&sim), "2Gi Resizing");
    assert!(patch_volume(&mut sim, &name, &json!({"capacity": {"storage": "1Gi"}})).is_err());
}

#[test]
fn a_plain_volume_is_expanded_at_once() {
    let mut sim = cluster();
    provisioned(&mut sim, "c", "local-path");
    request(&mut sim, "2Gi").unwrap();
    assert_eq!(progress(&sim), "2Gi");
}
