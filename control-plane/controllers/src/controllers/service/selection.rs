//! Which Pods a Service selects, and which Services select a Pod, without scanning either.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use trellis_model::dual_stack::node_pod_range;
use trellis_model::service::ServiceType;

use super::backends::{is_ipv6_unavailable, zone};
use crate::controllers::node::situation;
use crate::reconcile::{Cache, Change, Context, Index, Item, ObjectKey, PodSummary, Watch};

type Labels = BTreeMap<String, String>;

const PODS_BY_LABEL: Index<PodSummary> = Index::new("label", |pod| {
    let labels = pod.object.metadata.labels.iter().flatten();
    labels.map(|label| label_value(pod.namespace(), label)).collect()
});

/// A trie of selectors, each as its sorted labels. A Service is listed under the hash of every proper prefix, and
/// under that of the whole selector. A Pod walks only the branches that its labels match, so Services that do not
/// select it cost nothing, even if they share labels with it.
const SERVICES_BY_SELECTOR: Index<Service> = Index::new("selector", |service| {
    let mut node = hash(service.namespace());
    let mut values = Vec::new();
    for label in selector(&service.object).into_iter().flatten() {
        values.push(branch(node));
        node = hash((node, label));
    }
    if !values.is_empty() {
        values.push(leaf(node));
    }
    values
});

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn branch(node: u64) -> String {
    format!("{node:x}/")
}

fn leaf(node: u64) -> String {
    format!("{node:x}")
}

fn label_value(namespace: &str, (key, value): (&String, &String)) -> String {
    [namespace, "/", key, "=", value].concat()
}

fn matches(selector: &Labels, pod: &PodSummary) -> bool {
    selector.iter().all(|(key, value)| pod.metadata.labels.as_ref().and_then(|labels| labels.get(key)) == Some(value))
}

/// The selector of a Service whose endpoints are derived from Pods.
pub(super) fn selector(service: &Service) -> Option<&Labels> {
    let spec = service.spec.as_ref().filter(|spec| ServiceType::of(spec) != ServiceType::ExternalName)?;
    spec.selector.as_ref().filter(|selector| !selector.is_empty())
}

/// The watches of a controller that derives endpoints from Pods. It must also call [`observe_node`].
pub(super) fn watches() -> Vec<Watch> {
    vec![
        Watch::primary::<Service>(),
        Watch::mapped(services_of),
        Watch::observed::<Node>(),
        Watch::indexed(&PODS_BY_LABEL),
        Watch::indexed(&SERVICES_BY_SELECTOR),
    ]
}

/// Enqueues the Services with endpoints on a node that is lost, is evacuated, has returned, or has another zone or
/// state of IPv6.
pub(super) fn observe_node(change: &Change, cx: &mut Context<'_>) {
    let versions = [change.before::<Node>(), change.after::<Node>()];
    let ipv6 = |node: &Node| (node_pod_range(node), is_ipv6_unavailable(node));
    let [before, after] =
        versions.map(|node| node.map(|node| (zone(node), situation::cause(&node.object), ipv6(&node.object))));
    if change.flips_node_lost() || before != after {
        let cache = cx.cache;
        cache.pods_on(&change.key.name).flat_map(|pod| services_of(pod, cache)).for_each(|key| cx.enqueue(key));
    }
}

/// The Services that can have this Pod as an endpoint.
pub(super) fn services_of(pod: &Item<PodSummary>, cache: &Cache) -> Vec<ObjectKey> {
    if pod.object.ip.is_none() && pod.object.ipv6.is_none() {
        return Vec::new();
    }
    let labels: Vec<(&String, &String)> = pod.object.metadata.labels.iter().flatten().collect();
    let mut found = Vec::new();
    let mut open = vec![(hash(pod.namespace()), labels.as_slice())];
    while let Some((node, remaining)) = open.pop() {
        found.extend(cache.indexed(&SERVICES_BY_SELECTOR, &leaf(node)).map(|service| service.key()));
        if cache.count_indexed(&SERVICES_BY_SELECTOR, &branch(node)) > 0 {
            open.extend(remaining.iter().enumerate().map(|(i, label)| (hash((node, *label)), &remaining[i + 1..])));
        }
    }
    found
}

/// The Pods that a Service selects, by name. Costs O(Pods with its rarest label).
pub(super) fn pods_of<'a>(service: &Item<Service>, cache: &'a Cache) -> Vec<&'a Arc<Item<PodSummary>>> {
    let Some(selector) = selector(&service.object) else {
        return Vec::new();
    };
    let values = selector.iter().map(|label| label_value(service.namespace(), label));
    let rarest = values.min_by_key(|value| cache.count_indexed(&PODS_BY_LABEL, value)).unwrap_or_default();
    cache.indexed(&PODS_BY_LABEL, &rarest).filter(|pod| matches(selector, &pod.object)).collect()
}
