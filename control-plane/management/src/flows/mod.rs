//! Collects the flows that the nodes have recorded. Nothing is stored.

mod merge;
mod objects;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio::sync::Semaphore;
use trellis_apiserver::auth::{Access, Caller, ResourceAccess};
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_base::agents::{AgentError, Agents};
use trellis_proto::api::node_dual_stack_flows_client::NodeDualStackFlowsClient;
use trellis_proto::api::node_flows_client::NodeFlowsClient;
use trellis_proto::api::{DualStackFlowList, DualStackFlowReport, FlowReportRequest, ListFlowsReply, ListFlowsRequest};
use trellis_proto::patience::stretched;

use self::merge::NodeReport;

const NODES_AT_ONCE: usize = 128;
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);
/// Divided equally among the nodes.
const MAX_COLLECTED_FLOWS: usize = 250_000;
const MAX_REPORT_BYTES: usize = 8 << 20;

/// Bounds the memory of concurrent requests.
static COLLECTIONS: Semaphore = Semaphore::const_new(4);

/// As [`list_dual_stack`], with the IPv6 flows counted as omitted.
///
/// # Errors
/// Only internal ones.
pub async fn list(agents: &Agents, caller: &Caller, request: ListFlowsRequest) -> Result<ListFlowsReply, ApiError> {
    list_dual_stack(agents, caller, request).await.map(merge::without_ipv6)
}

/// The caller must be authorized for the request's Namespace. What it may not list beyond that is left out.
///
/// # Errors
/// Only internal ones. A node that does not answer is named in the reply.
pub async fn list_dual_stack(
    agents: &Agents,
    caller: &Caller,
    request: ListFlowsRequest,
) -> Result<DualStackFlowList, ApiError> {
    let permit = COLLECTIONS.acquire().await;
    let nodes = objects::nodes(agents.ops());
    let wanted = FlowReportRequest {
        denied_only: request.denied_only,
        since_seconds: request.since_seconds,
        include_open: request.include_idle,
        limit: (MAX_COLLECTED_FLOWS / nodes.len().max(1)) as u32,
    };
    let shared = agents.clone();
    let calls = stream::iter(nodes).map(move |node| with_report(shared.clone(), node, wanted));
    let nodes: Vec<NodeReport> = calls.buffer_unordered(NODES_AT_ONCE).collect().await;
    let ops = agents.ops().clone();
    let merging = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let mut merged = merge::merge(nodes, objects::stored_leases(&ops), &request);
        objects::name_workloads(&ops, &mut merged.list.get_or_insert_default().pods);
        merged
    });
    let mut merged = merging.await.map_err(|error| ApiError::Internal(error.to_string()))?;
    let reply = merged.list.get_or_insert_default();

    let mut readable = BTreeSet::new();
    let namespaces: BTreeSet<String> = reply.pods.iter().map(|pod| pod.namespace.clone()).collect();
    for namespace in namespaces {
        if may_list(agents.ops(), caller, "pods", &namespace).await {
            readable.insert(namespace);
        }
    }
    hide_pods(reply, &readable);
    if !may_list(agents.ops(), caller, "nodes", "").await {
        reply.nodes.iter_mut().for_each(|node| (node.address, node.gateway) = (0, 0));
        merged.ipv6_nodes.clear();
    }
    Ok(merged)
}

async fn may_list(ops: &Ops, caller: &Caller, resource: &str, namespace: &str) -> bool {
    let access = Access::Resource(ResourceAccess { verb: "list", resource, namespace, ..Default::default() });
    ops.auth().decide(caller, &access).await.is_some()
}

async fn with_report(agents: Agents, mut node: NodeReport, request: FlowReportRequest) -> NodeReport {
    if !node.error.is_empty() {
        return node;
    }
    let answer = tokio::time::timeout(stretched(AGENT_TIMEOUT), report(&agents, &node, request)).await;
    match answer {
        Ok(Ok(DualStackFlowReport { report, ipv6_flows })) => {
            node.report = report.unwrap_or_default();
            node.ipv6_flows = ipv6_flows;
        }
        Ok(Err(error)) => node.error = error.to_string(),
        Err(_) => node.error = "its agent did not answer in time".to_owned(),
    }
    node.report.flows.truncate(request.limit as usize);
    node
}

/// A node without IPv6 may run a release that has only `NodeFlows`.
async fn report(
    agents: &Agents,
    node: &NodeReport,
    request: FlowReportRequest,
) -> Result<DualStackFlowReport, AgentError> {
    let channel = agents.channel(&node.name)?;
    let failed = |status| AgentError::of_newer_call(&node.name, status);
    if node.ipv6_pod_cidr.is_some() {
        let mut client = NodeDualStackFlowsClient::new(channel).max_decoding_message_size(MAX_REPORT_BYTES);
        return Ok(client.report(request).await.map_err(failed)?.into_inner());
    }
    let mut client = NodeFlowsClient::new(channel).max_decoding_message_size(MAX_REPORT_BYTES);
    let report = client.report(request).await.map_err(failed)?.into_inner();
    Ok(DualStackFlowReport { report: Some(report), ..DualStackFlowReport::default() })
}

/// Leaves only the address of each Pod in another Namespace.
fn hide_pods(reply: &mut ListFlowsReply, readable: &BTreeSet<String>) {
    let visible = (0..).zip(&reply.pods).filter(|(_, pod)| readable.contains(&pod.namespace));
    let indexes: BTreeMap<u32, u32> = visible.map(|(old, _)| old).zip(0..).collect();
    reply.pods.retain(|pod| readable.contains(&pod.namespace));
    for end in reply.flows.iter_mut().flat_map(|flow| [&mut flow.source, &mut flow.destination]).flatten() {
        end.pod = end.pod.and_then(|old| indexes.get(&old).copied());
    }
    reply.dns_failures.retain(|failure| indexes.contains_key(&failure.pod));
    reply.dns_failures.iter_mut().for_each(|failure| failure.pod = indexes[&failure.pod]);
}
