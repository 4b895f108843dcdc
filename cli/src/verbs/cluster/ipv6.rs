//! `cluster ipv6`: the cluster's IPv6 ranges, and the nodes, Pods and Services that still lack IPv6.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use serde_json::{Value, json};
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::dual_stack::{IpFamily, Ranges, node_address, node_pod_range, pod_ip};
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod, Service};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::resources::is_finished;
use trellis_model::service::{FamilyPolicy, ServiceType, families};
use trellis_model::settings::IPV6;
use trellis_model::{Resource, conditions};

use super::settings;
use crate::error::CliError;
use crate::output::{self, table};
use crate::session::{Query, Session};

/// The Node condition that says why the machine cannot carry IPv6.
const UNAVAILABLE: &str = "IPv6Unavailable";

/// Arguments of `cluster ipv6`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Output format
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

/// Why an object lacks IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    NoCapability,
    NoRange,
    Unavailable,
    NoNodeAddress,
    NodeLacksIpv6,
    StartedEarlier,
    CreatedEarlier,
    NoEndpoint,
    NoLoadBalancerAddress,
}

impl Reason {
    fn message(self) -> &'static str {
        match self {
            Self::NoCapability => "its agent or netd does not support IPv6; upgrade and start both",
            Self::NoRange => "it has not been given its IPv6 range yet",
            Self::Unavailable => "it cannot carry IPv6; `trellis describe node` shows why, under IPv6Unavailable",
            Self::NoNodeAddress => "it has no IPv6 address of its own, so its Pods have IPv6 only inside the cluster",
            Self::NodeLacksIpv6 => "its node lacks IPv6",
            Self::StartedEarlier => "it started before its node had IPv6; recreate it",
            Self::CreatedEarlier => "it was created before IPv6 was on; set its ipFamilies to [IPv4, IPv6]",
            Self::NoEndpoint => "none of its Pods has an IPv6 address",
            Self::NoLoadBalancerAddress => "its load balancer has no IPv6 address; `trellis why` shows the cause",
        }
    }
}

#[derive(Debug)]
struct Lacking<'a> {
    kind: Resource,
    metadata: &'a ObjectMeta,
    reason: Reason,
}

/// Says what turning IPv6 on exposes. Behind a home router's NAT, the same ports are closed over IPv4.
pub(in crate::verbs) fn warn_about_exposure() {
    eprintln!(
        "Warning: IPv6 has no NAT in front of a node. If a node has a global IPv6 address, host ports, and the node \
         ports and load balancer ports of Services with IPv6, are open to anyone unless a firewall blocks them."
    );
}

pub(crate) async fn run(session: Session, args: &Args) -> Result<(), CliError> {
    let ranges = read_ranges(&session).await?;
    let all = Query::default();
    let nodes: Vec<Node> = session.list_typed(&all).await?;
    let (pods, services) = match ranges {
        Some(_) => (session.list_typed(&all).await?, session.list_typed(&all).await?),
        None => (Vec::new(), Vec::new()),
    };
    let mut lacking = find(&nodes, &pods, &services);
    if ranges.is_none() {
        lacking.retain(|found| found.reason == Reason::NoCapability);
    }
    let text = match args.output {
        Some(_) => output::json_text(&to_json(ranges, &lacking)),
        None => describe(ranges, &lacking),
    };
    output::print(&text)
}

async fn read_ranges(session: &Session) -> Result<Option<Ranges>, CliError> {
    let all = settings::call(session, &[]).await?;
    let missing = || CliError::Local("this control plane does not support IPv6; upgrade it first".to_owned());
    let setting = all.iter().find(|setting| setting.name == IPV6.name).ok_or_else(missing)?;
    Ok(setting.value.parse().ok())
}

fn find<'a>(nodes: &'a [Node], pods: &'a [Pod], services: &'a [Service]) -> Vec<Lacking<'a>> {
    let by_name: BTreeMap<&str, &Node> = nodes.iter().map(|node| (name(&node.metadata), node)).collect();
    let mut found = Vec::new();
    let mut add = |kind, metadata, reason: Option<Reason>| {
        found.extend(reason.map(|reason| Lacking { kind, metadata, reason }));
    };
    for node in nodes {
        add(Resource::Node, &node.metadata, of_node(node));
    }
    for pod in pods {
        add(Resource::Pod, &pod.metadata, of_pod(pod, &by_name));
    }
    for service in services {
        add(Resource::Service, &service.metadata, of_service(service, pods));
    }
    found
}

fn of_node(node: &Node) -> Option<Reason> {
    if !Capabilities::of_node(node).contains(Capability::Ipv6) {
        Some(Reason::NoCapability)
    } else if node_pod_range(node).is_none() {
        Some(Reason::NoRange)
    } else if is_unavailable(node) {
        Some(Reason::Unavailable)
    } else if node_address(node).is_none() {
        Some(Reason::NoNodeAddress)
    } else {
        None
    }
}

fn is_unavailable(node: &Node) -> bool {
    let all = node.status.as_ref().and_then(|status| status.conditions.as_ref());
    conditions::find(all, UNAVAILABLE).is_some_and(|condition| condition.status == "True")
}

fn of_pod(pod: &Pod, nodes: &BTreeMap<&str, &Node>) -> Option<Reason> {
    let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    if is_finished(pod) || pod_ip(status, IpFamily::V4).is_none() {
        return None;
    }
    let node = nodes.get(spec.node_name.as_deref()?);
    if node.is_none_or(|node| node_pod_range(node).is_none() || is_unavailable(node)) {
        Some(Reason::NodeLacksIpv6)
    } else if pod_ip(status, IpFamily::V6).is_some() {
        None
    } else if spec.host_network == Some(true) {
        Some(Reason::NodeLacksIpv6)
    } else {
        Some(Reason::StartedEarlier)
    }
}

fn of_service(service: &Service, pods: &[Pod]) -> Option<Reason> {
    let spec = service.spec.as_ref()?;
    // The DNS Service cannot have IPv6, whatever it prefers.
    let is_dns = (namespace(&service.metadata), name(&service.metadata)) == ("kube-system", "kube-dns");
    let prefers_ipv6 = FamilyPolicy::of(spec) == FamilyPolicy::PreferDualStack && !is_dns;
    if !families(spec).contains(&IpFamily::V6) {
        prefers_ipv6.then_some(Reason::CreatedEarlier)
    } else if selects_only_ipv4(service, pods) {
        Some(Reason::NoEndpoint)
    } else if ServiceType::of(spec) == ServiceType::LoadBalancer && !has_ipv6_ingress(service) {
        Some(Reason::NoLoadBalancerAddress)
    } else {
        None
    }
}

fn selects_only_ipv4(service: &Service, pods: &[Pod]) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let Some(selector) = selector.filter(|selector| !selector.is_empty()) else { return false };
    let is_selected = |pod: &&Pod| {
        let has_label =
            |(key, value)| pod.metadata.labels.as_ref().and_then(|all| all.get::<String>(key)) == Some(value);
        pod.metadata.namespace == service.metadata.namespace && !is_finished(pod) && selector.iter().all(has_label)
    };
    let statuses = || pods.iter().filter(is_selected).filter_map(|pod| pod.status.as_ref());
    let has = |family| statuses().any(|status| pod_ip(status, family).is_some());
    has(IpFamily::V4) && !has(IpFamily::V6)
}

/// A host name may stand for an IPv6 address.
fn has_ipv6_ingress(service: &Service) -> bool {
    let points = service.status.iter().filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    points.flatten().any(|point| point.ip.as_ref().is_none_or(|ip| ip.parse::<Ipv6Addr>().is_ok()))
}

fn name(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

fn namespace(metadata: &ObjectMeta) -> &str {
    metadata.namespace.as_deref().unwrap_or_default()
}

fn describe(ranges: Option<Ranges>, lacking: &[Lacking<'_>]) -> String {
    let summary = match ranges {
        Some(ranges) => format!("IPv6 is on: Pods use {}, and Services {}.\n", ranges.pods(), ranges.services()),
        None => "IPv6 is off. To turn it on, run `trellis cluster settings set ipv6=auto`.\n".to_owned(),
    };
    if lacking.is_empty() {
        let complete = if ranges.is_some() { "Every node and every running Pod has IPv6.\n" } else { "" };
        return summary + complete;
    }
    let row = |found: &Lacking<'_>| {
        let cells = [found.kind.name(), namespace(found.metadata), name(found.metadata), found.reason.message()];
        cells.map(str::to_owned).to_vec()
    };
    let rows: Vec<_> = lacking.iter().map(row).collect();
    format!("{summary}\n{}", table::render(["KIND", "NAMESPACE", "NAME", "WHY IT LACKS IPV6"], &rows))
}

fn to_json(ranges: Option<Ranges>, lacking: &[Lacking<'_>]) -> Value {
    let entry = |found: &Lacking<'_>| {
        json!({
            "kind": found.kind.name(),
            "namespace": found.metadata.namespace,
            "name": found.metadata.name,
            "reason": format!("{:?}", found.reason),
            "message": found.reason.message(),
        })
    };
    json!({
        "enabled": ranges.is_some(),
        "podCIDR": ranges.map(|ranges| ranges.pods().to_string()),
        "serviceCIDR": ranges.map(|ranges| ranges.services().to_string()),
        "lacking": lacking.iter().map(entry).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_model::Typed;

    use super::*;

    fn object<T: Typed>(name: &str, spec: Value, status: Value) -> T {
        T::from_json(json!({"metadata": {"name": name}, "spec": spec, "status": status}).to_string().as_bytes())
            .unwrap()
    }

    #[test]
    fn each_object_without_ipv6_is_listed_with_its_reason() {
        let dual = json!({"podCIDRs": ["10.244.0.0/24", "fd42::af4:0/120"]});
        let addresses = json!([{"type": "InternalIP", "address": "2001:db8::1"}]);
        let unavailable = json!([{"type": UNAVAILABLE, "status": "True"}]);
        let nodes = [
            object("small-mtu", dual.clone(), json!({"declaredFeatures": ["IPv6"], "conditions": unavailable})),
            object("ready", dual.clone(), json!({"declaredFeatures": ["IPv6"], "addresses": addresses})),
            object("inside", dual, json!({"declaredFeatures": ["IPv6"]})),
            object("old", json!({"podCIDRs": ["10.244.1.0/24"]}), json!({})),
        ];
        let pod = |name, node: &str, phase: &str, addresses: &[&str]| {
            let addresses: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
            let spec = json!({"nodeName": node, "hostNetwork": name == "host", "containers": []});
            object(name, spec, json!({"phase": phase, "podIPs": addresses}))
        };
        let pods = [
            pod("stranded", "small-mtu", "Running", &["10.244.2.2"]),
            pod("both", "ready", "Running", &["10.244.0.2", "fd42::af4:2"]),
            pod("early", "ready", "Running", &["10.244.0.3"]),
            pod("done", "ready", "Succeeded", &["10.244.0.4"]),
            pod("starting", "ready", "Pending", &[]),
            pod("host", "inside", "Running", &["192.0.2.1"]),
            pod("rolled-back", "old", "Running", &["10.244.1.2", "fd42::af4:102"]),
        ];
        let services = ["SingleStack", "PreferDualStack"]
            .map(|policy| object(policy, json!({"ipFamilyPolicy": policy, "ipFamilies": ["IPv4"]}), json!({})));
        let lacking = find(&nodes, &pods, &services);
        let found: Vec<_> = lacking.iter().map(|found| (name(found.metadata), found.reason)).collect();
        let expected = [
            ("small-mtu", Reason::Unavailable),
            ("inside", Reason::NoNodeAddress),
            ("old", Reason::NoCapability),
            ("stranded", Reason::NodeLacksIpv6),
            ("early", Reason::StartedEarlier),
            ("host", Reason::NodeLacksIpv6),
            ("rolled-back", Reason::NodeLacksIpv6),
            ("PreferDualStack", Reason::CreatedEarlier),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_service_with_ipv6_is_listed_while_nothing_answers_there() {
        let reason = |pod_address: &str, ingress: &str| {
            let addresses = json!([{"ip": "10.244.0.2"}, {"ip": pod_address}]);
            let mut pod: Pod = object("web", json!({"containers": []}), json!({"podIPs": addresses}));
            pod.metadata.labels = Some([("app".to_owned(), "web".to_owned())].into());
            let spec = json!({"type": "LoadBalancer", "ipFamilies": ["IPv4", "IPv6"], "selector": {"app": "web"}});
            of_service(&object("web", spec, json!({"loadBalancer": {"ingress": [{"ip": ingress}]}})), &[pod])
        };
        assert_eq!(reason("10.244.0.2", "2001:db8::1"), Some(Reason::NoEndpoint));
        assert_eq!(reason("fd42::af4:2", "192.0.2.1"), Some(Reason::NoLoadBalancerAddress));
        assert_eq!(reason("fd42::af4:2", "2001:db8::1"), None);
    }
}
