//! The mock agents send no archive, so every copy fails its verification.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use tokio::sync::Semaphore;
use trellis_base::reader;
use trellis_model::storage::data_source::CLONING_FROM;

use super::bed::{Bed, admin};
use super::*;
use crate::volumes::cloner::{self, Cloner};

fn owned(claim: &str, node: &str) -> PersistentVolume {
    let mut volume = volume(claim, node).object;
    volume.metadata.uid = Some(format!("pv-{claim}"));
    volume.spec.as_mut().unwrap().claim_ref.as_mut().unwrap().uid = Some(claim.to_owned());
    volume
}

fn annotated(mut volume: PersistentVolume, key: &str, value: &str) -> PersistentVolume {
    volume.metadata.annotations.get_or_insert_default().insert(key.to_owned(), value.to_owned());
    volume
}

fn stored(bed: &Bed) -> Option<Volume> {
    reader::get(bed.volumes.ops().store(), "", "pv-copy")
}

fn is_bound(bed: &Bed) -> bool {
    let claim = reader::get::<PersistentVolumeClaim>(bed.volumes.ops().store(), "a", "copy").unwrap();
    storage::claim_phase(&claim.object) == "Bound"
}

/// The claim `copy` on n2 waits for `data` on n1.
async fn start() -> (Bed, Cloner) {
    let bed = Bed::start().await;
    for (name, volume) in [("data", Some("pv-data")), ("copy", None)] {
        let claim = json!({"metadata": {"namespace": "a", "name": name, "uid": name}, "spec": {"volumeName": volume}});
        bed.put(item::<PersistentVolumeClaim>(claim).object);
    }
    bed.put(owned("data", "n1"));
    bed.put(PersistentVolume { status: None, ..annotated(owned("copy", "n2"), CLONING_FROM, "data") });
    let target = cloner::Target::of(&stored(&bed).unwrap()).unwrap();
    let cloner = Cloner { ops: bed.volumes.clone(), target, copies: Arc::new(Semaphore::new(1)) };
    (bed, cloner)
}

#[tokio::test]
async fn an_unverified_copy_is_never_bound_or_exported() {
    let (bed, cloner) = start().await;
    for _ in 0..2 {
        assert!(cloner.attempt().await.unwrap_err().to_string().contains("differs"));
        bed.disk(2).usage.exists = true;
    }
    assert!(!is_bound(&bed));
    let error = bed.refusal(bed.volumes.export(&admin(), &["pv-copy".to_owned()])).await;
    assert!(error.to_string().contains("unfinished clone"), "{error}");

    cloner.remove(&stored(&bed).unwrap()).await.unwrap();
    assert!(stored(&bed).is_none());
    assert!(matches!(bed.disk(2).discards[..], [None]));
}

#[tokio::test]
async fn data_from_before_a_restore_is_neither_overwritten_nor_removed() {
    for has_claim in [true, false] {
        let (bed, cloner) = start().await;
        bed.disk(2).usage.exists = true;
        if has_claim {
            cloner.attempt().await.unwrap();
        } else {
            cloner.remove(&stored(&bed).unwrap()).await.unwrap();
        }
        assert_eq!(is_bound(&bed), has_claim);
        assert_eq!(storage::directory_state(&stored(&bed).unwrap().object), storage::DIRECTORY_ADOPTED);
        let disk = bed.disk(2);
        assert_eq!((disk.transfers, disk.discards.len()), (0, 0));
    }
}

#[tokio::test]
async fn the_source_is_not_read_unless_it_is_the_claims_current_data_and_fits() {
    let (bed, cloner) = start().await;
    bed.disk(1).usage.used_bytes = 2 << 30;
    let mut lost = owned("data", "n1");
    abandon::require_directory(&mut lost);
    for (source, expected) in [
        (volume("data", "n1").object, "is not bound"),
        (annotated(owned("data", "n1"), backup::RESTORE_PENDING, "true"), "waiting for its data"),
        (annotated(owned("data", "n1"), backup::UNLOCATED, "7"), "may have moved"),
        (lost, "is missing"),
        (owned("data", "n1"), "too little space"),
    ] {
        bed.put(source);
        let error = cloner.attempt().await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(bed.disk(1).transfers, 0);
    }
}

#[test]
fn a_copy_that_fills_a_size_limited_clone_names_both_sizes() {
    let message = |volume: &PersistentVolume, subreason| {
        let status = trellis_proto::status::with_subreason(&tonic::Status::internal("cannot write"), subreason);
        let cause = trellis_base::agents::AgentError::Replied(status);
        cloner::CloneError::of_copy(cause.into(), volume, 6_000_000).to_string()
    };
    let mut limited = annotated(owned("copy", "n2"), storage::ENFORCE_SIZE, "true");
    limited.spec.as_mut().unwrap().capacity = serde_json::from_value(json!({"storage": "4Mi"})).unwrap();
    assert!(
        message(&limited, trellis_proto::api::Subreason::DiskFull)
            .contains("limit is 4 MiB, and the source holds 6 MiB")
    );
    assert!(!message(&limited, trellis_proto::api::Subreason::Unspecified).contains("limit"));
    assert!(!message(&owned("copy", "n2"), trellis_proto::api::Subreason::DiskFull).contains("limit"));
}

#[tokio::test]
async fn only_controllers_can_copy_an_invalid_source_from_a_released_template() {
    use trellis_apiserver::ops::{ApiError, Call, Target, WriteOptions, WriteRequest};

    let bed = Bed::start().await;
    bed.put(item::<k8s_openapi::api::core::v1::Namespace>(json!({"metadata": {"name": "old"}})).object);
    let (ops, options) = (bed.volumes.ops(), WriteOptions { dry_run: true, ..WriteOptions::default() });
    let claim = |name: &str| json!({"kind": "PersistentVolumeClaim", "name": name});
    for mut spec in [
        json!({"dataSource": claim("")}),
        json!({"dataSourceRef": {"kind": "VolumeSnapshot", "name": "a"}}),
        json!({"dataSource": claim("a"), "dataSourceRef": claim("b")}),
    ] {
        spec["accessModes"] = json!(["ReadWriteOnce"]);
        spec["resources"] = json!({"requests": {"storage": "1Gi"}});
        let pod = json!({"containers": [{"name": "c", "image": "web"}], "restartPolicy": "Never",
            "volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}}]});
        let job = json!({"template": {"spec": pod}});
        for (kind, spec) in [(Resource::PersistentVolumeClaim, spec), (Resource::Pod, pod), (Resource::Job, job)] {
            let target = Target::new(kind, "old", "");
            let body = json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": "x"},
                "spec": spec});
            let (body, controller) = (body.to_string(), Caller::System("test"));
            ops.write(Call::new(&controller, &target, &options), WriteRequest::create(body.as_bytes())).await.unwrap();
            for (caller, body) in [(controller, body.replace("ReadWriteOnce", "Other")), (admin(), body)] {
                let result =
                    ops.write(Call::new(&caller, &target, &options), WriteRequest::create(body.as_bytes())).await;
                assert!(matches!(result, Err(ApiError::Invalid { .. })), "{body}");
            }
        }
    }
}
