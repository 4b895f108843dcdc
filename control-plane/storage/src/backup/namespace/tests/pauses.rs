//! The pause of the controllers, and the ways in which it ends.

use std::time::Instant;

use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::Typed as _;
use trellis_model::backup::PAUSED_BY_RESTORE;
use trellis_proto::api::CreateBackupRequest;

use super::super::supervisor::Supervisor;
use super::*;
use crate::backup::stream::refuse_if_half_restored;

impl Cluster {
    fn is_paused(&self) -> bool {
        self.get(Resource::Namespace, "shop")["metadata"]["annotations"][PAUSED_BY_RESTORE].is_string()
    }

    fn policy(&self) -> Value {
        self.get(VOLUME, "pv-db")["spec"]["persistentVolumeReclaimPolicy"].clone()
    }

    /// A StatefulSet with a Pod, and a claim that goes with it.
    fn with_database(self, policy: Value) -> Self {
        self.put(Resource::Namespace, "shop", json!({}));
        self.put(Resource::StatefulSet, "set", json!({"spec": {"persistentVolumeClaimRetentionPolicy": policy}}));
        self.pod("set-0", "Running", owned_by(Resource::StatefulSet, "set"));
        self.claim("db", "db");
        self.put(CLAIM, "db", owned_by(Resource::StatefulSet, "set"));
        self
    }
}

#[tokio::test]
async fn the_pause_precedes_every_write_and_ends_with_the_last_step() {
    let cluster = Cluster::with_shop();
    cluster.put(Resource::ConfigMap, "settings", json!({}));
    let mut backup = cluster.backup(&[]);
    cluster.delete(Resource::ConfigMap, "settings");
    cluster.replace(&mut backup).await;
    let revision = |kind, name| cluster.0.store().get(&Cluster::key(kind, name)).unwrap().revision;
    assert!(cluster.is_paused() && revision(Resource::Namespace, "shop") < revision(Resource::ConfigMap, "settings"));
    assert!(unfinished(&cluster.0).await.unwrap()[0].paused);

    let mut taken_while_paused = cluster.backup(&[]);
    assert_eq!(cluster.step(&backup, Step::CreatePods).await.unwrap().blockers, [""; 0]);
    assert!(!cluster.is_paused() && unfinished(&cluster.0).await.unwrap().is_empty());
    assert_eq!(cluster.replace(&mut taken_while_paused).await.changes, []);
    assert!(cluster.step(&backup, Step::CreatePods).await.unwrap().blockers[0].contains("another run"));
}

#[tokio::test]
async fn a_pause_that_is_not_renewed_ends_and_retains_the_volumes() {
    let cluster = Cluster::empty().with_database(json!({"whenScaled": "Delete"}));
    let mut backup = cluster.backup(&[]);
    cluster.replace(&mut backup).await;
    let (mut leader, start) = (Supervisor::default(), Instant::now());
    leader.step(&cluster.0, start).await.unwrap();
    renew(&cluster.0, "shop").await.unwrap();
    leader.step(&cluster.0, start + pause::TIMEOUT).await.unwrap();
    assert!(cluster.is_paused(), "it was renewed");
    let mut leader = Supervisor::default();
    leader.step(&cluster.0, start + pause::TIMEOUT * 2).await.unwrap();
    assert!(cluster.is_paused(), "a new leader waits again");

    leader.step(&cluster.0, start + pause::TIMEOUT * 3).await.unwrap();
    assert!(!cluster.is_paused() && !unfinished(&cluster.0).await.unwrap()[0].paused);
    assert_eq!(cluster.policy(), "Retain");
    cluster.replace(&mut backup).await;
    assert_eq!(cluster.policy(), "Delete");
}

#[tokio::test]
async fn a_cancelled_restore_does_not_continue() {
    let cluster = Cluster::empty().with_database(json!({"whenDeleted": "Delete"}));
    let mut backup = cluster.backup(&[]);
    cluster.replace(&mut backup).await;
    assert_eq!(cancel(&cluster.0).await.unwrap()[0].namespace, "shop");
    assert!(!cluster.is_paused() && unfinished(&cluster.0).await.unwrap().is_empty());
    assert!(cluster.step(&backup, Step::CreatePods).await.unwrap().blockers[0].contains("was cancelled"));
}

#[tokio::test]
async fn a_half_restored_namespace_is_not_backed_up() {
    let cluster = Cluster::with_shop();
    let check = |stale| refuse_if_half_restored(cluster.0.store(), CreateBackupRequest { stale, ..Default::default() });
    let mut backup = cluster.backup(&[]);
    cluster.replace(&mut backup).await;
    assert!(check(false).unwrap_err().to_string().contains("Namespace shop is half restored"));
    check(true).unwrap();
    cluster.step(&backup, Step::CreatePods).await.unwrap();
    check(false).unwrap();

    for (phase, is_refused) in [(Phase::Stopping, false), (Phase::Replacing, true)] {
        pause::edit(&cluster.0, "shop", |record| (record.phase, record.expired) = (phase, true)).await.unwrap();
        assert_eq!(check(false).is_err(), is_refused, "timed out in {phase:?}");
    }
    cancel(&cluster.0).await.unwrap();
    check(false).unwrap();
}

#[tokio::test]
async fn an_annotation_without_a_restore_is_removed() {
    let cluster = Cluster::with_shop();
    cluster.put(Resource::Namespace, "shop", json!({"metadata": {"annotations": {PAUSED_BY_RESTORE: "forged"}}}));
    Supervisor::default().step(&cluster.0, Instant::now()).await.unwrap();
    assert!(!cluster.is_paused());
}

#[tokio::test]
async fn a_cancelled_restore_leaves_no_volume_that_fails_a_backup() {
    for objects_replaced in [false, true] {
        let old = Cluster::empty().with_database(json!({}));
        let new = Cluster::empty();
        let volume = |cluster: &Cluster| PersistentVolume::from_manifest(&cluster.get(VOLUME, "pv-db")).unwrap();
        assert!(!never_had_data(&volume(&old)));
        let mut backup = old.backup(&["pv-db"]);
        new.step(&backup, Step::CreateVolumes).await.unwrap();
        if objects_replaced {
            new.replace(&mut backup).await;
        }
        Supervisor::default().step(&new.0, Instant::now()).await.unwrap();
        new.put(VOLUME, "pv-db", json!({"metadata": {"annotations": {RESTORE_PENDING: null}}}));
        assert!(never_had_data(&volume(&new)));
        Supervisor::default().step(&new.0, Instant::now()).await.unwrap();
        assert_eq!(new.get(VOLUME, "pv-db").is_null(), !objects_replaced);
    }
}

#[test]
fn an_operators_reference_to_a_replaced_owner_is_removed() {
    let read = |cluster: &Cluster| Contents::read(cluster.0.store(), cluster.0.admission().sealer(), "shop").unwrap();
    let cluster = Cluster::empty().with_database(json!({}));
    let wanted = read(&cluster).objects;
    cluster.put(CLAIM, "db", owned_by(Resource::StatefulSet, "replaced"));
    let writes = selection::relink(&wanted, &read(&cluster), |_| true);
    let [Write::Update(claim)] = &writes[..] else { panic!("{writes:?}") };
    assert_eq!(
        claim.to_value()["metadata"]["ownerReferences"],
        owned_by(Resource::StatefulSet, "set")["metadata"]["ownerReferences"]
    );
}

/// See `tests/fixtures/README.md`. The log has each version of the record as plain JSON.
#[test]
fn a_released_record_pauses_until_it_is_complete() {
    let raft = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/level-5/control-plane/raft");
    let log = std::fs::read(raft.join("log/0000000000000002.log")).unwrap();
    let mut paused = Vec::new();
    for start in memchr::memmem::find_iter(&log, br#"{"id":"58075817-77b9-47c6-8bdc-a4976f63f3b0""#) {
        let mut json = serde_json::Deserializer::from_slice(&log[start..]);
        let record: super::super::pause::Record = serde::Deserialize::deserialize(&mut json).unwrap();
        assert_eq!(record.copy_of.as_deref(), Some("office"));
        paused.push(record.is_paused());
    }
    assert_eq!(paused, [true, true, false]);
}
