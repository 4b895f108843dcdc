#![allow(clippy::unwrap_used)]

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde_json::json;
use trellis_model::storage::deletion::{self, Step};
use trellis_model::storage::{self, DIRECTORY_ADOPTED};
use trellis_model::{Resource, Subresource};

use super::tests::*;
use crate::reconcile::ObjectKey;
use crate::simulation::Sim;

fn step(sim: &Sim, name: &str) -> Option<Step> {
    deletion::next_step(&volume(sim, name), &sim.list())
}

/// The agent takes its next step.
fn act(sim: &mut Sim, name: &str) -> Step {
    let step = step(sim, name).unwrap();
    sim.request(&volume_key(name), Subresource::Status, |volume| *volume = deletion::with_step(volume, step)).unwrap();
    sim.run();
    step
}

/// A volume on n0 whose claim `old` has been deleted.
fn released(sim: &mut Sim, policy: &str) -> String {
    let name = provisioned(sim, "old", "local-path");
    patch_volume(sim, &name, &json!({"persistentVolumeReclaimPolicy": policy})).unwrap();
    delete_claim(sim, "old");
    assert_eq!(storage::volume_phase(&volume(sim, &name)), "Released");
    name
}

#[test]
fn an_edit_that_rebinds_a_retained_volume_and_sets_delete_is_no_order() {
    let mut sim = cluster();
    let name = released(&mut sim, "Retain");
    sim.apply(claim("new", &spec(None, "ReadWriteOnce")));
    let edit = json!({"persistentVolumeReclaimPolicy": "Delete", "claimRef": reference(&sim, "new")});
    patch_volume(&mut sim, &name, &edit).unwrap();
    assert!(!storage::awaits_deletion(&volume(&sim, &name)), "not even for an agent of release 9d31ef9");
    sim.converge();
    assert_eq!((bound_to(&sim, "new"), step(&sim, &name)), (Some(name), None));
}

#[test]
fn a_claim_that_never_had_the_volume_cannot_release_it() {
    for edit in [json!({"uid": "mistyped"}), json!({"name": "new"})] {
        let mut sim = cluster();
        let name = released(&mut sim, "Retain");
        patch_volume(&mut sim, &name, &json!({"claimRef": edit})).unwrap();
        sim.run();
        assert_eq!(storage::volume_phase(&volume(&sim, &name)), "Released");
        patch_volume(&mut sim, &name, &json!({"persistentVolumeReclaimPolicy": "Delete"})).unwrap();
        sim.converge();
        let refused = volume(&sim, &name);
        assert_eq!((storage::volume_phase(&refused), step(&sim, &name)), ("Failed", None));
        assert!(deletion::note(&refused).unwrap().contains("did not release"));
    }
}

#[test]
fn a_saved_manifest_is_no_order() {
    let mut sim = cluster();
    let name = released(&mut sim, "Delete");
    let manifest = saved(&volume(&sim, &name));
    sim.delete(&volume_key(&name));
    sim.create(manifest);
    sim.converge();
    assert_eq!((storage::volume_phase(&volume(&sim, &name)), step(&sim, &name)), ("Failed", None));
}

#[test]
fn an_order_can_be_withdrawn_until_the_agent_begins() {
    let mut sim = cluster();
    let name = released(&mut sim, "Delete");
    let policy = |policy: &str| json!({"persistentVolumeReclaimPolicy": policy});
    patch_volume(&mut sim, &name, &policy("Retain")).unwrap();
    assert_eq!(step(&sim, &name), None);
    patch_volume(&mut sim, &name, &policy("Delete")).unwrap();
    sim.run();
    assert_eq!(act(&mut sim, &name), Step::Begin);
    for edit in [policy("Retain"), json!({"claimRef": null}), json!({"claimRef": {"name": "new", "uid": null}})] {
        let error = patch_volume(&mut sim, &name, &edit).unwrap_err().to_string();
        assert!(error.contains("has begun to delete"), "{error}");
    }
    let mut copy = saved(&volume(&sim, &name));
    copy.metadata.name = Some("copy".to_owned());
    assert!(sim.try_create(copy).refusal().unwrap().1.to_string().contains("is being deleted"));
    assert_eq!(act(&mut sim, &name), Step::RemoveData);
    assert!(sim.list::<PersistentVolume>().is_empty());
}

#[test]
fn a_shared_directory_goes_with_its_last_volume() {
    let mut sim = cluster();
    let name = provisioned(&mut sim, "old", "local-path");
    let mut copy = saved(&volume(&sim, &name));
    copy.metadata.name = Some("copy".to_owned());
    copy.spec.as_mut().unwrap().claim_ref = None;
    sim.create(copy);
    sim.apply(named_claim("new", "copy"));
    delete_claim(&mut sim, "old");
    let names: Vec<_> =
        sim.list::<PersistentVolume>().into_iter().map(|volume| volume.metadata.name.unwrap()).collect();
    assert_eq!((names, bound_to(&sim, "new").as_deref()), (vec!["copy".to_owned()], Some("copy")));
    delete_claim(&mut sim, "new");
    assert_eq!(act(&mut sim, "copy"), Step::Begin);
    assert_eq!(
        (step(&sim, "copy"), storage::directory_name(&volume(&sim, "copy"))),
        (Some(Step::RemoveData), Some(name))
    );
}

#[test]
fn a_path_outside_the_provisioned_directories_is_never_ordered_deleted() {
    let mut sim = cluster();
    let name = provisioned(&mut sim, "old", "local-path");
    let mut copy = saved(&volume(&sim, &name));
    copy.metadata.name = Some("copy".to_owned());
    copy.spec.as_mut().unwrap().claim_ref = None;
    copy.spec.as_mut().unwrap().local.as_mut().unwrap().path = "/srv/data".to_owned();
    sim.create(copy);
    sim.apply(named_claim("new", "copy"));
    sim.run();
    delete_claim(&mut sim, "new");
    assert!(deletion::note(&volume(&sim, "copy")).unwrap().contains("/srv/data is not a provisioned directory"));
    assert_eq!(step(&sim, "copy"), None);
}

#[test]
fn a_recreated_volume_expects_its_directory_to_exist() {
    let mut sim = cluster();
    let name = provisioned(&mut sim, "data", "local-path");
    let manifest = saved(&volume(&sim, &name));
    sim.delete(&volume_key(&name));
    sim.run();
    sim.create(manifest);
    sim.converge();
    assert_eq!(bound_to(&sim, "data").as_ref(), Some(&name));
    assert_eq!(storage::directory_state(&volume(&sim, &name)), DIRECTORY_ADOPTED);
}

#[test]
fn an_outdated_agent_gets_no_order_to_delete() {
    let mut sim = cluster();
    let name = released(&mut sim, "Retain");
    install(&mut sim, "n0", "0.8.0");
    patch_volume(&mut sim, &name, &json!({"persistentVolumeReclaimPolicy": "Delete"})).unwrap();
    sim.settle();
    assert!(!storage::awaits_deletion(&volume(&sim, &name)));
    install(&mut sim, "n0", "0.9.0");
    sim.settle();
    assert!(storage::awaits_deletion(&volume(&sim, &name)));
}

#[test]
fn a_volume_that_an_old_leader_released_is_deleted_after_a_confirmation() {
    let mut sim = cluster();
    let name = released(&mut sim, "Delete");
    sim.update::<PersistentVolume>("", &name, |volume| volume.status.as_mut().unwrap().message = None);
    assert_eq!(step(&sim, &name), Some(Step::RequestConfirmation));
    let mut asked = deletion::with_step(&volume(&sim, &name), Step::RequestConfirmation);
    assert_eq!(deletion::next_step(&asked, &[]), None);
    // All that the old leader does.
    asked.status.as_mut().unwrap().phase = Some("Released".to_owned());
    assert_eq!(deletion::next_step(&asked, &[]), Some(Step::Begin));
    // A new leader needs no request.
    sim.run();
    assert_eq!(step(&sim, &name), Some(Step::Begin));
}

#[test]
fn a_claim_that_is_deleted_as_soon_as_it_is_bound_leaves_no_volume() {
    let mut sim = cluster();
    sim.settle();
    sim.apply(claim_on("n0", "brief", "local-path"));
    sim.deliver();
    sim.plan();
    sim.commit_pending(0);
    assert_eq!(storage::claim_phase(&sim.find::<PersistentVolumeClaim>("default", "brief").unwrap()), "Bound");
    let name = bound_to(&sim, "brief").unwrap();
    sim.terminate(&ObjectKey::new(Resource::PersistentVolumeClaim, "default", "brief"));
    sim.run();
    assert_eq!([act(&mut sim, &name), act(&mut sim, &name)], [Step::Begin, Step::RemoveData]);
    assert!(sim.list::<PersistentVolume>().is_empty());
}
