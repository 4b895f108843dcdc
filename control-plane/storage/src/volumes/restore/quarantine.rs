//! Keeps a node that was down during a restore off the Pod network, until it runs only the Pods that it should.
//!
//! Such a node may return with replicas that have newer data, and reach other nodes long before it reaches a member.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Taint};
use trellis_base::reader;
use trellis_base::reader::next_change;
use trellis_model::Resource;
use trellis_model::backup::{MISSED_RESTORE, has_missed_restore};
use trellis_proto::api::SurveyRequest;

use super::strays;
use crate::volumes::{VolumeError, VolumeOps};

const POLL_PERIOD: Duration = Duration::from_millis(500);

pub(super) async fn begin(ops: &VolumeOps, node: &str) -> Result<(), VolumeError> {
    set_taint(ops, node, true).await
}

/// Ends the quarantine of each node that has caught up.
pub(super) async fn run(ops: &VolumeOps) {
    let store = ops.ops().store();
    loop {
        // A restore changes its volumes after it has tainted a Node.
        let change = next_change(store, Resource::PersistentVolume);
        let mut nodes = reader::list::<Node>(store, None, MISSED_RESTORE);
        nodes.retain(|node| has_missed_restore(&node.object));
        for node in &nodes {
            if reader::is_ready(&node.object)
                && let Err(error) = end_if_current(ops, node.name()).await
            {
                tracing::debug!(node = node.name(), %error, "cannot check a node that missed a restore; retrying");
            }
        }
        tokio::time::sleep(POLL_PERIOD).await;
        if nodes.is_empty() {
            change.await;
        }
    }
}

async fn end_if_current(ops: &VolumeOps, node: &str) -> Result<(), VolumeError> {
    let pods = ops.survey_any_release(node, SurveyRequest::default()).await?.pods;
    if pods.iter().all(|pod| strays::belongs(ops, pod, node)) {
        set_taint(ops, node, false).await?;
    }
    Ok(())
}

async fn set_taint(ops: &VolumeOps, name: &str, is_wanted: bool) -> Result<(), VolumeError> {
    ops.transact(|transaction| {
        let node = reader::get::<Node>(ops.ops().store(), "", name);
        let Some(node) = node.filter(|node| has_missed_restore(&node.object) != is_wanted) else { return Ok(()) };
        let mut edited = node.object.clone();
        let spec = edited.spec.get_or_insert_default();
        let mut taints = spec.taints.take().unwrap_or_default();
        taints.retain(|taint| taint.key != MISSED_RESTORE);
        if is_wanted {
            taints.push(Taint { key: MISSED_RESTORE.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() });
        }
        spec.taints = (!taints.is_empty()).then_some(taints);
        Ok(transaction.replace(&node, edited)?)
    })
    .await
}
