//! `metrics.k8s.io`: the usage of nodes and Pods, sampled from the node agents for each request.

use std::collections::{BTreeSet, HashMap};

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, SelectArgs, Target};
use trellis_management::samples::collect;
use trellis_model::Resource;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_proto::api::{NodeSample, PodSample, ResourceUsage, SampleRequest};

use super::route::Verb;
use super::{Error, Request, Response, Result, Route, State, response};

pub(super) const GROUP: &str = "metrics.k8s.io";
pub(super) const VERSION: &str = "v1";
/// It has the same fields.
pub(super) const BETA_VERSION: &str = "v1beta1";

/// What is needed of a Pod or a Node.
#[derive(Deserialize)]
struct Subject {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: Placement,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Placement {
    node_name: Option<String>,
}

pub(super) async fn serve(state: &State, request: Request, route: &Route, verb: Verb) -> Result<Response> {
    let (kind, name) = match (&*route.version, &*route.resource, &*route.subresource) {
        (VERSION | BETA_VERSION, "nodes", "") if route.namespace.is_empty() => (Resource::Node, "NodeMetrics"),
        (VERSION | BETA_VERSION, "pods", "") if route.name.is_empty() || !route.namespace.is_empty() => {
            (Resource::Pod, "PodMetrics")
        }
        _ => return Err(Error::no_route()),
    };
    if !matches!(verb, Verb::Get | Verb::List) {
        return Err(Error::method_not_allowed());
    }
    let subjects = subjects(state, &request, Target::new(kind, &*route.namespace, &*route.name)).await?;
    let is_node = kind == Resource::Node;
    let node_of = |s: &Subject| if is_node { s.metadata.name.clone() } else { s.spec.node_name.clone() };
    let nodes: BTreeSet<String> = subjects.iter().filter_map(node_of).collect();
    let sample =
        SampleRequest { nodes: nodes.into_iter().collect(), namespace: route.namespace.clone(), omit_pods: is_node };
    let samples = collect(state.agents.clone(), sample).await;
    let mut items = if is_node { node_metrics(&subjects, &samples) } else { pod_metrics(&subjects, &samples) };

    let mut body = match verb {
        Verb::Get => items.pop().ok_or_else(|| ApiError::NotFound {
            plural: format!("{}.{GROUP}", name.to_ascii_lowercase()),
            name: route.name.clone(),
        })?,
        _ => json!({"metadata": {}, "items": items}),
    };
    body["kind"] = if verb == Verb::Get { name.to_owned() } else { format!("{name}List") }.into();
    body["apiVersion"] = route.api_version().into();
    let mut response = response::value(StatusCode::OK, &body);
    let failures: Vec<String> = samples.into_iter().map(|node| node.error).filter(|error| !error.is_empty()).collect();
    response::warn(&mut response, &failures);
    Ok(response)
}

/// The right to read metrics includes the names and labels that they show, so the objects are read as the system.
async fn subjects(state: &State, request: &Request, target: Target) -> Result<Vec<Subject>> {
    let reader = Caller::System("metrics");
    let decode = |json: &[u8]| serde_json::from_slice(json).map_err(|error| ApiError::Internal(error.to_string()));
    if !target.name.is_empty() {
        return Ok(vec![decode(&state.ops.get(&reader, &target, false).await?.json)?]);
    }
    let args = SelectArgs {
        label_selector: request.query.text("labelSelector").to_owned(),
        field_selector: request.query.text("fieldSelector").to_owned(),
        ..SelectArgs::default()
    };
    state.ops.backend().read_barrier().await?;
    let selection = state.ops.select(&reader, &target, &args).await?;
    (0..).map_while(|index| selection.json(index)).map(|json| Ok(decode(&json?)?)).collect()
}

fn quantities(usage: &ResourceUsage) -> Value {
    json!({"cpu": format!("{}n", usage.cpu_nanocores), "memory": format!("{}Ki", usage.memory_bytes >> 10)})
}

/// The fields that both kinds have.
fn metrics(of: &ObjectMeta, window_millis: u32) -> Value {
    let now = Time(Timestamp::now());
    let metadata = ObjectMeta {
        name: of.name.clone(),
        namespace: of.namespace.clone(),
        labels: of.labels.clone(),
        creation_timestamp: Some(now.clone()),
        ..ObjectMeta::default()
    };
    json!({"metadata": metadata, "timestamp": now, "window": format!("{}s", f64::from(window_millis) / 1e3)})
}

fn node_metrics(nodes: &[Subject], samples: &[NodeSample]) -> Vec<Value> {
    let usages: HashMap<&str, &ResourceUsage> =
        samples.iter().filter_map(|node| Some((&*node.name, node.usage.as_ref()?))).collect();
    let of_node = |node: &Subject| {
        let usage = usages.get(node.metadata.name.as_deref()?)?;
        let mut item = metrics(&node.metadata, usage.window_millis);
        item["usage"] = quantities(usage);
        Some(item)
    };
    nodes.iter().filter_map(of_node).collect()
}

/// A node's samples count only for the Pods that are bound to it.
fn pod_metrics(pods: &[Subject], samples: &[NodeSample]) -> Vec<Value> {
    let by_node_and_uid: HashMap<(&str, &str), &PodSample> =
        samples.iter().flat_map(|node| node.pods.iter().map(|pod| ((&*node.name, &*pod.uid), pod))).collect();
    let of_pod = |pod: &Subject| {
        let sample = *by_node_and_uid.get(&(pod.spec.node_name.as_deref()?, pod.metadata.uid.as_deref()?))?;
        let measured = || sample.containers.iter().filter_map(|c| Some((&c.name, c.usage.as_ref()?)));
        let mut item = metrics(&pod.metadata, measured().map(|(_, usage)| usage.window_millis).max()?);
        item["containers"] =
            measured().map(|(name, usage)| json!({"name": name, "usage": quantities(usage)})).collect();
        Some(item)
    };
    pods.iter().filter_map(of_pod).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_proto::api::ContainerSample;

    use super::*;

    #[test]
    fn samples_are_matched_to_pods_by_node_and_uid() {
        let pod = |name: &str, node: &str| {
            serde_json::from_value(json!({"metadata": {"name": name, "uid": name}, "spec": {"nodeName": node}}))
                .unwrap()
        };
        let usage = Some(ResourceUsage { cpu_nanocores: 5_000_000, memory_bytes: 2 << 20, window_millis: 1_500 });
        let sample = |uid: &str| PodSample {
            uid: uid.into(),
            containers: vec![ContainerSample { name: "c".into(), usage }],
            ..PodSample::default()
        };
        let node = NodeSample { name: "n1".into(), pods: vec![sample("a"), sample("b")], ..NodeSample::default() };
        let items = pod_metrics(&[pod("a", "n1"), pod("b", "n2"), pod("c", "n1")], &[node]);
        assert_eq!(items.len(), 1);
        assert_eq!((&items[0]["metadata"]["name"], &items[0]["window"]), (&json!("a"), &json!("1.5s")));
        assert_eq!(items[0]["containers"], json!([{"name": "c", "usage": {"cpu": "5000000n", "memory": "2048Ki"}}]));
    }
}
