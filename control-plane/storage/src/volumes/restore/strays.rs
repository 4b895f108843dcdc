//! Finds Pods that the cluster no longer has but that may still run on newer data, such as a replica that was added
//! after the backup. They must be gone before the restored Pods start.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use trellis_base::reader;
use trellis_model::storage::claims_of;
use trellis_proto::api::{ActivePod, SurveyRequest};

use super::quarantine;
use super::record::Record;
use crate::volumes::snapshot::{may_run, node_of_pod};
use crate::volumes::{VolumeError, VolumeOps, claim_of};

#[derive(Debug, thiserror::Error)]
pub(super) enum Stray {
    #[error(
        "waiting for node {0}, which does not answer and may be running Pods on newer data; start its agent, turn the \
         machine off, or delete the Node"
    )]
    SilentNode(String),
    #[error(
        "waiting for node {0}, which is down and could return with hostNetwork Pods that have newer data; start it, \
         or delete the Node once you are sure that the machine stays off"
    )]
    UnisolatedNode(String),
    #[error("waiting for the deleted Pod {namespace}/{name} to stop on node {node}")]
    Pod { namespace: String, name: String, node: String },
}

/// A dead node is quarantined, and awaited only if that does not isolate its replicas.
pub(super) async fn find(ops: &VolumeOps, record: &Record) -> Result<Vec<Stray>, VolumeError> {
    let mut strays = Vec::new();
    if !record.expects_strays {
        return Ok(strays);
    }
    let volumes = record.volumes.keys().filter_map(|name| ops.transferable(name).ok());
    let namespaces: BTreeSet<String> = volumes.filter_map(|volume| Some(claim_of(&volume)?.0)).collect();
    for (node, reply) in ops.survey_all(&SurveyRequest::default()).await {
        if reply.is_none() {
            if !ops.may_be_running(&node) {
                quarantine::begin(ops, &node).await?;
                if uses_host_network(ops, &namespaces) && may_have_replicas(ops, record, &namespaces, &node) {
                    strays.push(Stray::UnisolatedNode(node.clone()));
                }
            } else if may_have_replicas(ops, record, &namespaces, &node) {
                strays.push(Stray::SilentNode(node.clone()));
            }
        }
        for pod in reply.unwrap_or_default().pods {
            if !belongs(ops, &pod, &node) && namespaces.contains(&pod.namespace) {
                strays.push(Stray::Pod { namespace: pod.namespace, name: pod.name, node: node.clone() });
            }
        }
    }
    Ok(strays)
}

/// Whether the cluster wants this Pod on `node`.
pub(super) fn belongs(ops: &VolumeOps, active: &ActivePod, node: &str) -> bool {
    let stored = reader::get::<Pod>(ops.ops().store(), &active.namespace, &active.name);
    stored.is_some_and(|pod| pod.uid() == active.uid && !pod.deleting() && node_of_pod(&pod.object) == Some(node))
}

/// Whether replicas with claims could reach each other without the Pod network.
fn uses_host_network(ops: &VolumeOps, namespaces: &BTreeSet<String>) -> bool {
    const FIELD: &str = r#""hostNetwork":true"#;
    let store = ops.ops().store();
    let has_claims = |set: &StatefulSet| set.spec.volume_claim_templates.is_some();
    namespaces.iter().any(|name| {
        reader::list::<Pod>(store, Some(name), FIELD).iter().any(|pod| claims_of(&pod.object).next().is_some())
            || reader::list::<StatefulSet>(store, Some(name), FIELD).iter().any(|set| has_claims(&set.object))
    })
}

fn may_have_replicas(ops: &VolumeOps, record: &Record, namespaces: &BTreeSet<String>, node: &str) -> bool {
    if record.node_map.contains_key(node) {
        return record.volumes.len() > 1;
    }
    // The objects are those of the backup, and do not tell what the node runs.
    if record.objects_replaced || record.volumes.values().all(|entry| entry.was_pending) {
        return true;
    }
    let mut pods = namespaces.iter().flat_map(|name| reader::list::<Pod>(ops.ops().store(), Some(name), "Claim"));
    pods.any(|pod| may_run(&pod.object) && node_of_pod(&pod.object) == Some(node))
}
