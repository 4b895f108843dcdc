//! Admission of volume operations.

use trellis_proto::api::{AbandonVolumeRequest, BeginRestoreRequest, RestoreStatus};

use super::bed::{Bed, admin, move_to};
use super::*;

async fn with_policy(operation: &str, resource: &str, expression: &str) -> Bed {
    let bed = Bed::start().await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": [operation], "resources": [resource]});
    let policy = json!({"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": expression, "message": "not here"}]});
    bed.create(Resource::ValidatingAdmissionPolicy, "p", policy).await;
    let binding = json!({"policyName": "p", "validationActions": ["Deny"]});
    bed.create(Resource::ValidatingAdmissionPolicyBinding, "p", binding).await;
    bed
}

async fn denied<T>(bed: &Bed, operation: impl Future<Output = Result<T, VolumeError>>) {
    let error = bed.refusal(operation).await.to_string();
    assert!(error.contains("denied request: not here"), "{error}");
}

async fn import(bed: &Bed, node: &str) -> Result<VolumeSummary, VolumeError> {
    let first = ImportVolumeRequest { volume: "pv-data".into(), node: node.into(), ..Default::default() };
    bed.volumes.import(&admin(), first, futures::stream::empty()).await
}

#[tokio::test]
async fn a_policy_stops_every_operation_before_it_has_an_effect() {
    for (operation, resource) in
        [("UPDATE", "persistentvolumes"), ("CONNECT", "persistentvolumes/*"), ("CONNECT", "persistentvolumeclaims/*")]
    {
        let bed = with_policy(operation, resource, "request.userInfo.username != 'trellis:admin:admin'").await;
        denied(&bed, bed.start_move(move_to("n2"))).await;
        denied(&bed, bed.start_move(MoveVolumeRequest { dry_run: true, ..move_to("") })).await;
        denied(&bed, import(&bed, "")).await;
        denied(&bed, import(&bed, "n2")).await;
        denied(&bed, restore(&bed, "monday")).await;
        let abandon = AbandonVolumeRequest { volume: "pv-data".into(), ..Default::default() };
        denied(&bed, bed.volumes.abandon(&admin(), &abandon)).await;
        let names = ["pv-data".to_owned()];
        match operation {
            "CONNECT" => denied(&bed, bed.volumes.export(&admin(), &names)).await,
            _ => assert!(bed.volumes.export(&admin(), &names).await.is_ok()),
        }
        bed.volumes.start_move(&Caller::System("other"), &move_to("n2")).await.unwrap();
        denied(&bed, bed.start_move(MoveVolumeRequest { force: true, ..move_to("n2") })).await;
        denied(&bed, bed.volumes.cancel_move(&admin(), "pv-data")).await;
    }
}

#[tokio::test]
async fn a_policy_sees_the_target_of_each_volume_that_moves_along() {
    let affinity = "object.spec.nodeAffinity.required.nodeSelectorTerms[0].matchFields[0].values[0]";
    for (operation, resource, target) in
        [("UPDATE", "persistentvolumes", affinity), ("CONNECT", "persistentvolumes/location", "object.targetNode")]
    {
        let bed = with_policy(operation, resource, &format!("request.name != 'pv-wal' || {target} != 'n2'")).await;
        bed.put(volume("wal", "n1").object);
        bed.put(pod("db", "n1", &["data", "wal"], Value::Null).object.clone());
        denied(&bed, bed.start_move(move_to("n2"))).await;
        assert_eq!(bed.start_move(move_to("n3")).await.unwrap().volumes, ["pv-data", "pv-wal"]);
    }
}

#[tokio::test]
async fn a_forced_move_is_refused_if_a_pod_may_not_be_deleted() {
    let bed = with_policy("DELETE", "pods", "false").await;
    bed.put(pod("db", "n1", &["data"], Value::Null).object.clone());
    denied(&bed, bed.start_move(MoveVolumeRequest { force: true, ..move_to("n2") })).await;
}

#[tokio::test]
async fn a_backup_depends_on_admission_but_its_restore_does_not() {
    let bed = with_policy("*", "persistentvolumes/*", "false").await;
    denied(&bed, bed.volumes.admit_backup(&admin(), "pv-data")).await;
    let mut restored = volume("data", "n1").object;
    restored
        .metadata
        .annotations
        .as_mut()
        .unwrap()
        .insert(trellis_model::backup::RESTORE_PENDING.into(), "true".into());
    bed.put(restored);
    import(&bed, "").await.unwrap();
    assert_eq!(bed.disk(1).transfers, 1);
}

async fn restore(bed: &Bed, backup: &str) -> Result<RestoreStatus, VolumeError> {
    let volumes = [("pv-data".to_owned(), 1)].into();
    let request = BeginRestoreRequest { id: backup.into(), backup: backup.into(), volumes, ..Default::default() };
    bed.volumes.begin_restore(&admin(), &request).await
}

#[tokio::test]
async fn a_restore_and_other_operations_exclude_each_other() {
    let bed = Bed::start().await;
    bed.start_move(move_to("n2")).await.unwrap();
    assert!(matches!(bed.refusal(restore(&bed, "monday")).await, VolumeError::Refused(Refusal::Moving { .. })));
    bed.volumes.cancel_move(&admin(), "pv-data").await.unwrap();

    restore(&bed, "monday").await.unwrap();
    assert!(matches!(bed.refusal(restore(&bed, "tuesday")).await, VolumeError::Refused(Refusal::OtherRestore)));
    let abandon = AbandonVolumeRequest { volume: "pv-data".into(), ..Default::default() };
    for error in [
        bed.refusal(bed.start_move(move_to("n2"))).await,
        bed.refusal(import(&bed, "")).await,
        bed.refusal(bed.volumes.abandon(&admin(), &abandon)).await,
    ] {
        assert!(matches!(error, VolumeError::Refused(Refusal::Restoring(_))), "{error}");
    }
    let cancel = trellis_proto::api::CancelRestoreRequest { id: "monday".into(), ..Default::default() };
    bed.volumes.cancel_restore(&cancel, &[]).await.unwrap();
    import(&bed, "").await.unwrap();
}

#[tokio::test]
async fn an_import_that_another_operation_overtakes_says_that_it_has_written() {
    for (is_move, cause) in [(true, "is being moved"), (false, "is being restored")] {
        let bed = Bed::start().await;
        let (parts, rest) = tokio::sync::mpsc::channel(1);
        let (caller, first) = (admin(), ImportVolumeRequest { volume: "pv-data".into(), ..Default::default() });
        let overtake = async {
            // The second part fits only when the upload has begun.
            for _ in 0..2 {
                parts.send(bytes::Bytes::from_static(b"part")).await.unwrap();
            }
            match is_move {
                true => drop(bed.start_move(move_to("n2")).await.unwrap()),
                false => drop(restore(&bed, "monday").await.unwrap()),
            }
            drop(parts);
        };
        let rest = tokio_stream::wrappers::ReceiverStream::new(rest);
        let (result, ()) = tokio::join!(bed.volumes.import(&caller, first, rest), overtake);
        let error = result.unwrap_err().to_string();
        assert!(error.contains("may have the new data or the old") && error.contains(cause), "{error}");
        assert_eq!(bed.disk(1).transfers, 1);
    }
}
