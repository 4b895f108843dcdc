use trellis_model::dual_stack::IpFamily;
use trellis_model::virtual_ip;

use super::*;
use crate::gather::pods::Listens;
use crate::report::{Reason, Report};

const BOTH: [&str; 2] = ["10.244.1.2", "fd42::af4:102"];

fn ready(name: &str, addresses: &[&str]) -> Value {
    let mut fields = pod(json!({}), json!({"running": {}}));
    fields["metadata"] = json!({"labels": {"app": name}});
    fields["spec"]["nodeName"] = "n2".into();
    fields["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    fields["status"]["containerStatuses"][0]["ready"] = true.into();
    fields["status"]["containerStatuses"][0]["restartCount"] = 0.into();
    fields["status"]["podIP"] = addresses[0].into();
    fields["status"]["podIPs"] = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    fields
}

fn node() -> AnyObject {
    let spec = json!({"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24", "fd42::af4:100/120"]});
    object(Resource::Node, "n2", json!({"spec": spec, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}))
}

fn service(policy: &str, addresses: &[&str]) -> AnyObject {
    let families: Vec<_> = addresses.iter().map(|address| IpFamily::of(address.parse().unwrap()).name()).collect();
    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}], "ipFamilyPolicy": policy,
        "ipFamilies": families, "clusterIP": addresses[0], "clusterIPs": addresses});
    object(Resource::Service, "web", json!({"spec": spec}))
}

fn only_ipv6() -> AnyObject {
    service("SingleStack", &["fd43::5"])
}

fn dual(policy: &str) -> AnyObject {
    service(policy, &["10.96.0.5", "fd43::5"])
}

fn ingress_from(cidr: &str) -> AnyObject {
    let spec =
        json!({"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": [{"ipBlock": {"cidr": cidr}}]}]});
    object(Resource::NetworkPolicy, "blocks", json!({"spec": spec}))
}

fn report(case: &Case) -> Report {
    judge(&case.facts, &case.subject).0.unwrap()
}

fn reasons(report: &Report) -> Vec<Reason> {
    report.findings.iter().map(|finding| finding.reason).collect()
}

#[test]
fn pods_without_ipv6_fail_only_a_service_that_depends_on_it() {
    let of = |service, addresses| {
        report(&Case::new(&[service, object(Resource::Pod, "web", ready("web", addresses)), node()]))
    };
    for service in [only_ipv6(), dual("RequireDualStack")] {
        assert_says(&of(service.clone(), &BOTH[..1]).findings[0], "recreate the Pods");
        assert_eq!(reasons(&of(service, &BOTH)), []);
    }
    let preferred = of(dual("PreferDualStack"), &BOTH[..1]);
    assert_eq!(reasons(&preferred), []);
    assert!(preferred.warnings.concat().contains("does not work over IPv6"), "{:?}", preferred.warnings);
}

#[test]
fn a_program_that_listens_only_on_ipv4_fails_an_ipv6_service() {
    let server = object(Resource::Pod, "web", ready("web", &BOTH));
    for service in [only_ipv6(), dual("RequireDualStack")] {
        let mut case = Case::new(&[service, server.clone(), node()]);
        for (address, listens) in BOTH.into_iter().zip([true, false]) {
            let address = address.parse().unwrap();
            let question = Listens { namespace: "shop".into(), pod: "web".into(), address, port: 80, udp: false };
            case.facts.insert(question, Ok(Some(listens)));
        }
        let sockets = vec![Listener { address: "0.0.0.0".into(), port: 80, udp: false }];
        let listeners = Some(Listeners { sockets, ..Default::default() });
        let facts = PodFacts { uid: "web".into(), listeners, ..Default::default() };
        case.facts.insert(Inspect::new(server.downcast_ref().unwrap()), Ok(facts));
        assert_eq!(case.first().code, Some(Code::Ipv4Only));
        assert_says(&case.first(), "listen on [::]");
    }
}

#[test]
fn an_ip_block_admits_only_its_own_family() {
    let server = object(Resource::Pod, "web", ready("web", &BOTH));
    let of = |service, cidr| report(&Case::new(&[service, server.clone(), ingress_from(cidr), node()]));
    assert_says(&of(only_ipv6(), "0.0.0.0/0").findings[0], "ipBlock 0.0.0.0/0 matches no IPv6 address");
    assert_eq!(reasons(&of(only_ipv6(), "::/0")), []);
    assert_eq!(reasons(&of(dual("RequireDualStack"), "::/0")), [Reason::BlockedByPolicy]);
    assert!(of(dual("PreferDualStack"), "0.0.0.0/0").warnings.concat().contains("does not work over IPv6"));
}

#[test]
fn a_client_is_judged_in_the_families_of_the_service() {
    let of = |addresses: &[&str], service, cidr| {
        let others = [service, object(Resource::Pod, "web", ready("web", &BOTH)), ingress_from(cidr), node()];
        let mut client = crashed(json!({}));
        client["status"]["podIP"] = addresses[0].into();
        client["status"]["podIPs"] = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let mut found = reasons(&report(&Case::of_pod(client, &others).with_log("dial tcp [fd43::5]:80: i/o timeout")));
        found.retain(|reason| *reason != Reason::Crash);
        found
    };
    let client = ["10.244.1.3", "fd42::af4:103"];
    assert_eq!(of(&client[..1], only_ipv6(), "::/0"), [Reason::MissingAddressFamily]);
    assert_eq!(of(&client, only_ipv6(), "fd42::af4:103/128"), []);
    assert_eq!(of(&client, only_ipv6(), "fd42::af4:104/128"), [Reason::BlockedByPolicy]);
    assert_eq!(of(&client, dual("PreferDualStack"), "10.244.1.3/32"), [Reason::BlockedByPolicy]);
}

#[test]
fn a_pod_that_started_before_ipv6_gets_a_warning() {
    let mut case = Case::of_pod(ready("app", &BOTH[..1]), &[node()]);
    case.facts.extent = Extent::Object;
    let old = report(&case);
    assert!(old.warnings.concat().contains("no IPv6 address: app"), "{:?}", old.warnings);
}

#[test]
fn a_nodes_own_problem_is_the_remedy_for_its_pods() {
    let conditions = json!([
        {"type": "Ready", "status": "True"},
        {"type": "IPv6Unavailable", "status": "True", "message": "the MTU is too small"},
    ]);
    let spec = json!({"podCIDRs": ["10.244.1.0/24", "fd42::af4:100/120"]});
    let node = object(Resource::Node, "n2", json!({"spec": spec, "status": {"conditions": conditions}}));
    let server = object(Resource::Pod, "web", ready("web", &BOTH[..1]));
    assert_says(&Case::new(&[only_ipv6(), server, node]).first(), "fix node n2 (the MTU is too small)");
}

#[test]
fn a_load_balancer_needs_a_node_with_an_ipv6_address() {
    let of = |families: &[&str], ingress: Value| {
        let spec = json!({"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 80}], "ipFamilies": families});
        let fields = json!({"spec": spec, "status": {"loadBalancer": {"ingress": ingress}}});
        let server = object(Resource::Pod, "web", ready("web", &BOTH));
        report(&Case::new(&[object(Resource::Service, "web", fields), server, node()]))
    };
    assert_says(&of(&["IPv6"], json!([])).findings[0], "give a node a working IPv6 address");
    assert_says(&of(&["IPv4"], json!([])).findings[0], "builtin-load-balancer");
    let half = of(&["IPv4", "IPv6"], json!([{"ip": "192.0.2.1"}]));
    assert!(half.warnings.concat().contains("has no IPv6 address; give a node"), "{:?}", half.warnings);
}

#[test]
fn a_virtual_ip_is_named_as_the_reason_for_no_ipv6_address() {
    let condition = |type_: &str, message: &str| json!({"type": type_, "status": "True", "reason": "R", "message": message, "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let conditions = [condition(virtual_ip::ASSIGNED, "192.0.2.1"), condition(virtual_ip::HELD, "n2")];
    let status = json!({"conditions": conditions, "loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    let spec = json!({"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 80}], "ipFamilies": ["IPv4", "IPv6"]});
    let service = object(Resource::Service, "web", json!({"spec": spec, "status": status}));
    let found = report(&Case::new(&[service, object(Resource::Pod, "web", ready("web", &BOTH)), node()]));
    assert!(found.warnings.concat().contains("virtual IPs are IPv4 only"), "{:?}", found.warnings);
}

#[test]
fn a_failed_lookup_is_explained_by_resolvers_that_the_pod_cannot_reach() {
    let mut client = crashed(json!({}));
    client["spec"]["dnsPolicy"] = "Default".into();
    let event = json!({"involvedObject": {"uid": "app"}, "type": "Warning", "reason": "NoReachableResolver", "message": "fe80::1"});
    let case = Case::of_pod(client, &[object(Resource::Event, "e", event)]);
    let found = report(&case.with_log("dial tcp: lookup example.org on [::1]:53: no such host"));
    assert!(found.findings.iter().any(|finding| finding.cause.contains("has no DNS server")), "{:?}", reasons(&found));
}
