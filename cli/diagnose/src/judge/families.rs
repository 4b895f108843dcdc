//! Pods that lack an address family which a Service or their cluster has.

use trellis_model::conditions;
use trellis_model::dual_stack::{self, IpFamily};
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod, Service};
use trellis_model::k8s_openapi::api::discovery::v1::EndpointSlice;
use trellis_model::service::{self, FamilyPolicy};
use trellis_model::virtual_ip;

use super::pod_info;
use crate::context::Context;
use crate::object::{Named, Parts, text};
use crate::report::{Finding, Reason};
use crate::text::some_of;

/// A Pod without any address has a problem of its own.
fn lacks_ipv6(pod: &Pod) -> bool {
    let has = |family| dual_stack::pod_ip(pod.status(), family).is_some();
    has(IpFamily::V4) && !has(IpFamily::V6)
}

fn node_of<'a>(cx: Context<'a>, pod: &Pod) -> Option<&'a Node> {
    cx.everywhere::<Node>()?.into_iter().find(|node| node.name() == text(&pod.spec().node_name))
}

/// Why the node gives new Pods no IPv6 address, as its agent reports it.
fn problem_of(node: &Node) -> Option<&str> {
    let condition = conditions::find(node.status().conditions.as_ref(), "IPv6Unavailable")?;
    (condition.status == "True").then(|| text(&condition.message))
}

/// How a Pod without an IPv6 address gets one.
fn remedy(cx: Context<'_>, pod: &Pod) -> String {
    let name = text(&pod.spec().node_name);
    if node_of(cx, pod).is_some_and(|node| dual_stack::node_pod_range(node).is_none()) {
        return format!("upgrade node {name}, which has no IPv6 range, and then recreate the Pods");
    }
    if pod.spec().host_network == Some(true) {
        return format!("give node {name} an IPv6 address, or remove hostNetwork");
    }
    if let Some(problem) = node_of(cx, pod).and_then(problem_of) {
        return format!("fix node {name} ({problem}), and then recreate the Pods");
    }
    format!(
        "recreate the Pods, which get their addresses only when they start. If new ones lack it too, run `trellis node \
         check` on {name}"
    )
}

/// Returns a fault that concerns only `family` if the Service depends on that family. Clients of a Service that only
/// prefers it fall back on the primary one, so there it becomes a warning.
pub(super) fn weigh(cx: Context<'_>, service: &Service, family: IpFamily, finding: Finding) -> Option<Finding> {
    let spec = service.spec();
    if service::families(spec).first() == Some(&family) || FamilyPolicy::of(spec) == FamilyPolicy::RequireDualStack {
        return Some(finding);
    }
    cx.warn(format!("Service {} does not work over {family}: {}; {}", service.name(), finding.cause, finding.fix));
    None
}

/// A Pod is an endpoint only in the families in which it has an address.
pub(super) fn of_service(cx: Context<'_>, service: &Service, pods: &[&Pod]) -> Option<Finding> {
    if !service::families(service.spec()).contains(&IpFamily::V6) {
        return None;
    }
    let ready = pods.iter().copied().filter(|pod| pod_info::is_ready(pod));
    let (without, with): (Vec<&Pod>, Vec<&Pod>) = ready.partition(|pod| lacks_ipv6(pod));
    let fix = remedy(cx, without.first()?);
    let names = some_of(without.iter().map(|pod| pod.name()));
    if !with.is_empty() {
        cx.warn(format!("these Pods have no IPv6 address, so they get no connections over IPv6: {names}; {fix}"));
        return None;
    }
    let cause = format!("the Service has no IPv6 endpoint, because its Pods have no IPv6 address: {names}");
    weigh(cx, service, IpFamily::V6, Finding::new(Reason::MissingAddressFamily, cause, fix))
}

/// For a Service without a selector, whose cluster IP leads only to addresses of its own family.
pub(super) fn of_slices(cx: Context<'_>, service: &Service, slices: &[&EndpointSlice]) -> Vec<Finding> {
    let has = |family: IpFamily| {
        slices
            .iter()
            .any(|slice| slice.address_type == family.name() && slice.endpoints.iter().flatten().next().is_some())
    };
    let unserved =
        service::cluster_ips(service.spec()).map(IpFamily::of).filter(|family| !has(*family) && has(family.other()));
    let explain = |family: IpFamily| {
        let cause =
            format!("its {family} cluster IP has no endpoint, because its EndpointSlices have only {}", family.other());
        let fix = format!("add an EndpointSlice with the addressType {family}");
        weigh(cx, service, family, Finding::new(Reason::MissingAddressFamily, cause, fix))
    };
    unserved.filter_map(explain).collect()
}

/// The built-in load balancer's IPv6 addresses are those of the nodes. Returns the fix if it cannot have one.
pub(super) fn load_balancer_remedy(cx: Context<'_>, service: &Service) -> Option<&'static str> {
    let spec = service.spec();
    if spec.load_balancer_class.is_some() || !service::families(spec).contains(&IpFamily::V6) {
        return None;
    }
    if virtual_ip::address(service).is_some() {
        return Some("virtual IPs are IPv4 only, so add a second Service with ipFamilies: [IPv6]");
    }
    let serves = |node: &Node| {
        let has_address = dual_stack::node_pod_range(node).and(dual_stack::node_address(node)).is_some();
        has_address && problem_of(node).is_none()
    };
    if cx.everywhere::<Node>()?.into_iter().any(serves) {
        return None;
    }
    Some("give a node a working IPv6 address, because none has one; `trellis cluster ipv6` shows what each lacks")
}

/// A client needs one of the Service's families. A node reaches Services without an IPv6 address of its own.
pub(super) fn of_client(cx: Context<'_>, pod: &Pod, service: &Service) -> Option<Finding> {
    let is_only_ipv6 = service::families(service.spec()) == [IpFamily::V6];
    if !is_only_ipv6 || !lacks_ipv6(pod) || pod.spec().host_network == Some(true) {
        return None;
    }
    let cause = format!("Service {} has only IPv6, and the Pod has no IPv6 address", service.name());
    let fix = format!("{}. Or set the Service's ipFamilyPolicy to PreferDualStack", remedy(cx, pod));
    Some(Finding::new(Reason::MissingAddressFamily, cause, fix))
}

/// Warns about the Pods that have no IPv6 address although their node is dual stack.
pub(super) fn warn_of_pods(cx: Context<'_>, pods: &[&Pod]) {
    let is_on_dual_stack = |pod: &Pod| node_of(cx, pod).and_then(dual_stack::node_pod_range).is_some();
    let mut without = pods.to_vec();
    without.retain(|pod| pod.spec().host_network != Some(true) && lacks_ipv6(pod) && is_on_dual_stack(pod));
    if let Some(first) = without.first() {
        let names = some_of(without.iter().map(|pod| pod.name()));
        cx.warn(format!("these Pods have no IPv6 address: {names}; {}", remedy(cx, first)));
    }
}

/// Warns if other nodes are dual stack and this one is not, or if it has no IPv6 address of its own.
pub(super) fn warn_of_node(cx: Context<'_>, node: &Node) {
    let (name, all) = (node.name(), cx.everywhere::<Node>().unwrap_or_default());
    if dual_stack::node_pod_range(node).is_none() {
        if all.into_iter().any(|other| dual_stack::node_pod_range(other).is_some()) {
            cx.warn(format!("node {name} has no IPv6 range, so its Pods get only IPv4; upgrade it"));
        }
    } else if let Some(problem) = problem_of(node) {
        cx.warn(format!("new Pods on node {name} get no IPv6 address: {problem}"));
    } else if dual_stack::node_address(node).is_none() {
        cx.checked(format!("node {name} has no IPv6 address, so its Pods have IPv6 only within the cluster"));
    }
}
