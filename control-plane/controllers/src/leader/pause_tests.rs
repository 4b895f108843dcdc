//! All controllers, while a restore replaces the objects of a Namespace.
#![allow(clippy::unwrap_used)]

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim, ServiceAccount};
use serde_json::json;
use trellis_model::Resource;
use trellis_model::backup::PAUSED_BY_RESTORE;

use crate::reconcile::ObjectKey;
use crate::simulation::{Sim, deployment};

fn set_paused(sim: &mut Sim, is_paused: bool) {
    sim.update::<Namespace>("", "default", |namespace| {
        namespace.metadata.annotations = is_paused.then(|| [(PAUSED_BY_RESTORE.to_owned(), "id".to_owned())].into());
    });
}

fn create_database(sim: &mut Sim) {
    let claim = json!({"metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let template = json!({"metadata": {"labels": {"app": "db"}},
        "spec": {"nodeName": "n0", "containers": [{"name": "c", "image": "db"}]}});
    sim.apply(
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"namespace": "default", "name": "db"},
        "spec": {"selector": {"matchLabels": {"app": "db"}}, "template": template, "volumeClaimTemplates": [claim],
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}}),
    );
}

fn claim(sim: &Sim) -> PersistentVolumeClaim {
    sim.find("default", "data-db-0").unwrap()
}

#[test]
fn a_claim_is_neither_adopted_nor_collected_between_the_transactions_of_a_restore() {
    for seed in 0..4 {
        let mut sim = Sim::with_nodes(1);
        create_database(&mut sim);
        sim.converge();
        let uid = claim(&sim).metadata.uid;
        assert!(claim(&sim).metadata.owner_references.is_some());

        set_paused(&mut sim, true);
        sim.update::<PersistentVolumeClaim>("default", "data-db-0", |claim| claim.metadata.owner_references = None);
        sim.chaos(seed, 60, |sim| assert_eq!(claim(sim).metadata.owner_references, None));
        sim.delete(&ObjectKey::new(Resource::StatefulSet, "default", "db"));
        sim.chaos(seed, 60, |sim| assert_eq!(sim.pods()[0].metadata.deletion_timestamp, None));
        create_database(&mut sim);
        sim.run();

        set_paused(&mut sim, false);
        sim.converge();
        let (claim, set) = (claim(&sim).metadata, sim.find::<StatefulSet>("default", "db").unwrap().metadata);
        assert_eq!((claim.uid, claim.deletion_timestamp), (uid, None));
        assert_eq!(Some(&claim.owner_references.unwrap()[0].uid), set.uid.as_ref());
    }
}

#[test]
fn held_work_is_done_when_the_pause_ends() {
    let mut sim = Sim::with_nodes(1);
    sim.converge();
    set_paused(&mut sim, true);
    sim.create(deployment("web", 2, "1m"));
    sim.delete(&ObjectKey::new(Resource::ServiceAccount, "default", "default"));
    sim.apply(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "other"}}));
    sim.run();
    assert!(sim.list::<ReplicaSet>().is_empty() && sim.find::<ServiceAccount>("default", "default").is_none());
    assert!(sim.find::<ServiceAccount>("other", "default").is_some());

    set_paused(&mut sim, false);
    sim.run();
    assert!(sim.pods().len() == 2 && sim.find::<ServiceAccount>("default", "default").is_some());
}
