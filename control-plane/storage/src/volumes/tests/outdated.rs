//! The data on a node whose agent is of a release before 0.9.0 is neither given up nor taken for absent.

use trellis_proto::api::AbandonVolumeRequest;

use super::bed::{Bed, admin};
use super::*;

/// `n1`, which has the volume, runs release 0.8.0 and has this status of its condition Ready.
async fn with_outdated_node(ready: &str) -> Bed {
    let bed = Bed::start().await;
    let mut node = bed.volumes.node("n1").unwrap();
    let status = node.status.as_mut().unwrap();
    status.node_info.get_or_insert_default().kubelet_version = "v1.37.0+trellis-0.8.0".into();
    status.conditions.as_mut().unwrap()[0].status = ready.into();
    bed.put(node);
    bed
}

fn abandon_request() -> AbandonVolumeRequest {
    AbandonVolumeRequest { volume: "pv-data".into(), ..AbandonVolumeRequest::default() }
}

#[tokio::test]
async fn a_volume_is_not_abandoned_while_its_agent_answers() {
    for ready in ["True", "False", "Unknown"] {
        let bed = with_outdated_node(ready).await;
        let error = bed.refusal(bed.volumes.abandon(&admin(), &abandon_request())).await;
        assert!(matches!(error, VolumeError::Refused(Refusal::Outdated(_))), "{ready}: {error}");
    }
}

#[tokio::test]
async fn an_agent_that_cannot_be_reached_is_lost_only_if_its_node_is_not_ready() {
    for (ready, expected) in
        [("True", None), ("False", Some(abandon::Loss::Node)), ("Unknown", Some(abandon::Loss::Node))]
    {
        let bed = with_outdated_node(ready).await;
        let mut node = bed.volumes.node("n1").unwrap();
        node.status.as_mut().unwrap().addresses = None;
        bed.put(node);
        let volume = bed.volumes.provisioned("pv-data").unwrap();
        assert_eq!(bed.volumes.confirm_loss(&volume).await.ok(), expected, "{ready}");
    }
}

/// A backup counts a volume as unavailable if this fails. A reply without data could pass for an unused volume.
#[tokio::test]
async fn a_backup_cannot_inspect_the_volume() {
    let bed = with_outdated_node("True").await;
    let error = bed.refusal(bed.volumes.inspect("pv-data")).await;
    assert!(matches!(error, VolumeError::Refused(Refusal::Outdated(_))), "{error}");
}

#[tokio::test]
async fn the_list_of_the_trash_is_incomplete() {
    let bed = with_outdated_node("True").await;
    let list = bed.volumes.list_trash("b", TrashAccess::Administrator).await.unwrap();
    let [gap] = &list.unreachable[..] else { panic!("{list:?}") };
    assert_eq!(gap.node, "n1");
    assert_eq!(list.outdated_nodes, ["n1"]);
}
