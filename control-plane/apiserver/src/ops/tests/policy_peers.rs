//! netd's watch: the Pods that its policies depend on, and projected Nodes.

use std::collections::BTreeMap;

use futures::FutureExt as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use trellis_model::k8s_openapi::api::core::v1::{Namespace, Pod};
use trellis_model::policy::{NamespaceView, Namespaces, PodPolicy, PodView, Policy as NetworkPolicy, compile};

use super::*;

async fn open(bed: &Bed, node: &str, from_revision: u64) -> WatchStream {
    let also = [Resource::Node, Resource::Namespace, Resource::NetworkPolicy].map(|kind| Target::new(kind, "", ""));
    let policy_peers_of = Some(node.to_owned());
    let args = WatchArgs { network: true, also: also.into(), policy_peers_of, from_revision, ..WatchArgs::default() };
    bed.ops.watch(&netd(node), &Target::new(Resource::Pod, "", ""), &args).await.unwrap()
}

fn ready(watch: &mut WatchStream) -> Option<WatchItem> {
    tokio::task::unconstrained(watch.next()).now_or_never().map(Result::unwrap)
}

fn changes(watch: &mut WatchStream) -> Vec<Answer> {
    let items = std::iter::from_fn(|| ready(watch));
    items.filter_map(|item| if let WatchItem::Change(_, answer) = item { Some(answer) } else { None }).collect()
}

async fn add_pod(bed: &Bed, namespace: &str, name: &str, app: &str, node: &str, number: usize) {
    let container = json!({"name": "c", "image": "i:1", "ports": [{"name": "http", "containerPort": 80 + number % 2}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"nodeName": node, "containers": [container]},
        "metadata": {"name": name, "namespace": namespace, "labels": {"app": app}}});
    bed.create(Resource::Pod, &pod).await.unwrap();
    let status = json!({"status": {"podIP": format!("10.0.{}.{}", number / 200, 1 + number % 200)}});
    bed.patch(&admin(), &Target::new(Resource::Pod, namespace, name), Part::Status, status).await.unwrap();
}

fn policy(namespace: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "spec": spec,
        "metadata": {"name": name, "namespace": namespace}})
}

fn app(name: &str) -> Value {
    json!({"matchLabels": {"app": name}})
}

/// What a netd makes of its messages.
#[derive(Default, Clone)]
struct Replica {
    objects: BTreeMap<Key, Value>,
    heard: u64,
}

impl Replica {
    fn take(&mut self, item: WatchItem) {
        match item {
            WatchItem::Bookmark(revision) => self.heard = self.heard.max(revision),
            WatchItem::Change(kind, answer) => {
                self.heard = self.heard.max(answer.revision);
                if kind == WatchKind::Deleted {
                    self.objects.remove(&answer.key);
                } else {
                    self.objects.insert(answer.key, serde_json::from_slice(&answer.json).unwrap());
                }
            }
        }
    }

    /// Everything in the store at a revision.
    fn complete(bed: &Bed, revision: u64) -> Self {
        let list = |kind| bed.ops.store().list(kind, None, None, 0, Some(revision)).unwrap().items;
        let stored = ["Pod", "Namespace", "NetworkPolicy"].into_iter().flat_map(list);
        let objects = stored.map(|object| (object.key.clone(), serde_json::from_slice(&object.object.json).unwrap()));
        Self { objects: objects.collect(), heard: revision }
    }

    fn all<T: serde::de::DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        let objects = self.objects.iter().filter(|(key, _)| key.kind == kind);
        objects.map(|(_, object)| serde_json::from_value(object.clone()).unwrap()).collect()
    }

    /// The rules of each Pod on `node`.
    fn rules(&self, node: &str) -> BTreeMap<String, PodPolicy> {
        let pods: Vec<Pod> = self.all("Pod");
        let views: Vec<PodView> = pods.iter().map(PodView::from_pod).collect();
        let policies: Vec<_> = self.all("NetworkPolicy").iter().map(|p| NetworkPolicy::from_k8s(p).unwrap()).collect();
        let view = |namespace: &Namespace| {
            (namespace.metadata.name.clone().unwrap(), NamespaceView::from_namespace(namespace))
        };
        let namespaces: Namespaces = self.all("Namespace").iter().map(view).collect();
        let local =
            pods.iter().zip(&views).filter(|(pod, _)| pod.spec.as_ref().unwrap().node_name.as_deref() == Some(node));
        local.map(|(_, pod)| (pod.uid.clone(), compile(pod, &policies, &views, &namespaces))).collect()
    }
}

async fn random_change(bed: &Bed, rng: &mut StdRng, step: usize) {
    let mut pick = |choices: &[&'static str]| choices[rng.random_range(..choices.len())];
    let (namespace, [one, other]) = (pick(&["default", "other"]), [(); 2].map(|()| pick(&["a", "b", "c"])));
    let (pod, node) = (pick(&["p0", "p1", "p2", "p3", "p4"]), pick(&["n0", "n1", "n2"]));
    let pod_target = Target::new(Resource::Pod, namespace, pod);
    let exists = |target: &Target| bed.ops.store().get(&target.key()).is_some();
    let relabel = json!({"metadata": {"labels": {"app": one}}});
    match pick(&["pod", "pod", "label", "namespace", "policy", "policy"]) {
        "pod" | "label" if !exists(&pod_target) => add_pod(bed, namespace, pod, one, node, step).await,
        "pod" => drop(bed.delete(&admin(), &pod_target, Some(0)).await.unwrap()),
        "label" => drop(bed.patch(&admin(), &pod_target, Part::Main, relabel).await.unwrap()),
        "namespace" => {
            bed.patch(&admin(), &Target::new(Resource::Namespace, "", namespace), Part::Main, relabel).await.unwrap();
        }
        _ => {
            let target = Target::new(Resource::NetworkPolicy, namespace, pick(&["x", "y"]));
            if exists(&target) {
                bed.delete(&admin(), &target, None).await.unwrap();
                return;
            }
            let (rules, direction) = match pick(&["pods", "namespaces", "everywhere", "port"]) {
                "pods" => (json!([{"from": [{"podSelector": app(other)}]}]), "ingress"),
                "namespaces" => (json!([{"from": [{"namespaceSelector": app(other)}]}]), "ingress"),
                "everywhere" => (json!([{"to": [{"namespaceSelector": {}, "podSelector": app(other)}]}]), "egress"),
                _ => (json!([{"ports": [{"port": "http"}]}]), "egress"),
            };
            let spec = json!({"podSelector": app(one), direction: rules});
            bed.create(Resource::NetworkPolicy, &policy(namespace, &target.name, spec)).await.unwrap();
        }
    }
}

#[tokio::test]
async fn after_every_message_the_rules_are_those_of_a_complete_state() {
    let (mut hidden, mut with_peers) = (0, 0);
    for seed in 0..4 {
        let (bed, mut rng) = (Bed::new().await, StdRng::seed_from_u64(seed));
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "other"}});
        bed.create(Resource::Namespace, &namespace).await.unwrap();
        let (mut watch, mut replica) = (open(&bed, "n0", 0).await, Replica::default());
        std::iter::from_fn(|| ready(&mut watch)).for_each(|item| replica.take(item));
        for step in 0..120 {
            random_change(&bed, &mut rng, step).await;
            // The watch lags by several changes.
            if step % 4 != 3 {
                continue;
            }
            while let Some(item) = ready(&mut watch) {
                replica.take(item);
                let rules = replica.rules("n0");
                let matches = |revision: u64| rules == Replica::complete(&bed, revision).rules("n0");
                assert!(matches(replica.heard) || matches(replica.heard + 1), "seed {seed}, step {step}");
                if rng.random_bool(0.1) {
                    watch = open(&bed, "n0", replica.heard).await;
                }
            }
            let (mut listing, mut listed) = (open(&bed, "n0", 0).await, Replica::default());
            std::iter::from_fn(|| ready(&mut listing)).for_each(|item| listed.take(item));
            assert!(replica.objects.keys().eq(listed.objects.keys()), "no Pod is stale: seed {seed}, step {step}");
            let complete = Replica::complete(&bed, bed.ops.store().revision());
            assert_eq!(replica.rules("n0"), complete.rules("n0"));
            hidden += complete.objects.len() - replica.objects.len();
            with_peers += complete.rules("n0").values().filter(|rules| !rules.ingress.allow.is_empty()).count();
        }
    }
    assert!(hidden > 100 && with_peers > 5, "{hidden} hidden Pods, {with_peers} Pods with peers");
}

/// Each node runs a client and the server of the previous node's client. Returns the Pod messages to all nodes.
async fn pod_messages(nodes: usize) -> usize {
    let bed = Bed::new().await;
    let mut watches = Vec::new();
    for number in 0..nodes {
        let ingress = json!([{"from": [{"podSelector": app(&format!("client{number}"))}]}]);
        let spec = json!({"podSelector": app(&format!("server{number}")), "ingress": ingress});
        bed.create(Resource::NetworkPolicy, &policy("default", &format!("p{number}"), spec)).await.unwrap();
        watches.push(open(&bed, &format!("n{number}"), bed.ops.store().revision()).await);
    }
    for (role, offset) in [("client", 0), ("server", 1)] {
        for number in 0..nodes {
            let (name, node) = (format!("{role}{number}"), format!("n{}", (number + offset) % nodes));
            add_pod(&bed, "default", &name, &name, &node, number).await;
        }
    }
    watches.iter_mut().flat_map(changes).filter(|answer| answer.key.kind == "Pod").count()
}

#[tokio::test]
async fn the_messages_to_netds_are_linear_in_the_nodes() {
    // Two for each local Pod and for the client's server, and one for the server's client, which exists already.
    assert_eq!(pod_messages(4).await, 4 * 7);
    assert_eq!(pod_messages(40).await, 40 * 7);
}

#[tokio::test]
async fn netd_gets_only_the_fields_of_a_node_that_it_reads() {
    let bed = Bed::new().await;
    let mut watch = open(&bed, "n1", bed.ops.store().revision()).await;
    let tunnel = trellis_model::tunnel::NODE_ANNOTATION;
    let node = json!({"apiVersion": "v1", "kind": "Node", "spec": {"podCIDR": "10.0.0.0/24", "podCIDRs": ["10.0.0.0/24"]},
        "metadata": {"name": "n1", "labels": {"a": "b"}, "annotations": {tunnel: "{}", "other": "x"}}});
    bed.create(Resource::Node, &node).await.unwrap();
    let addresses = json!([{"address": "192.0.2.1", "type": "InternalIP"}]);
    for (ready, pressure) in [("True", "False"), ("True", "True"), ("Unknown", "True")] {
        let conditions = json!([{"type": "Ready", "status": ready}, {"type": "DiskPressure", "status": pressure}]);
        let status = json!({"status": {"addresses": addresses, "conditions": conditions}});
        bed.patch(&admin(), &target(Resource::Node, "n1"), Part::Status, status).await.unwrap();
    }
    let sent = changes(&mut watch);
    assert_eq!(sent.len(), 3, "the change of pressure is not sent");
    let expected = json!({"apiVersion": "v1", "kind": "Node", "spec": node["spec"],
        "metadata": {"name": "n1", "resourceVersion": sent[2].revision.to_string(), "annotations": {tunnel: "{}"}},
        "status": {"addresses": addresses, "conditions": [{"type": "Ready", "status": "Unknown"}]}});
    assert_eq!(read(&sent[2]), expected);
}
