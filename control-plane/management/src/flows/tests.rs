#![allow(clippy::unwrap_used)]

use trellis_proto::api::{AddressLease, FlowEnd, FlowEndKind, FlowPod, FlowReport, Ipv6FlowAddresses, RecordedFlow};

use super::*;

const WEB: u32 = 0x0af4_0102;
const DB: u32 = 0x0af4_0202;

fn lease(address: u32, namespace: &str, name: &str, [start, end]: [u64; 2]) -> AddressLease {
    let pod = FlowPod { uid: name.into(), namespace: namespace.into(), name: name.into(), ..FlowPod::default() };
    AddressLease { address, pod: Some(pod), start_age_millis: start * 1000, end_age_millis: end * 1000 }
}

fn flow(port: u32) -> RecordedFlow {
    RecordedFlow { source: WEB, destination: DB, protocol: 6, port, denied: false, count: 3, age_millis: port.into() }
}

/// The flows are those of web's node, of db's, and of a third that claims web's address.
fn nodes(flows: [Vec<RecordedFlow>; 3]) -> Vec<NodeReport> {
    let leases = [
        vec![lease(WEB, "shop", "old", [900, 500]), lease(WEB, "shop", "web", [400, 0])],
        vec![lease(DB, "data", "db", [2000, 0])],
        vec![lease(WEB, "shop", "impostor", [2000, 0])],
    ];
    let nodes = flows.into_iter().zip(leases).zip(1..).map(|((flows, leases), n)| NodeReport {
        name: format!("n{n}"),
        pod_cidr: format!("10.244.{n}.0/24").parse().ok(),
        ipv6_pod_cidr: format!("fd00::af4:{n}00/120").parse().ok(),
        report: FlowReport { flows, leases, ..FlowReport::default() },
        ..NodeReport::default()
    });
    nodes.collect()
}

fn merged(namespace: &str, flows: [Vec<RecordedFlow>; 3]) -> ListFlowsReply {
    let request = ListFlowsRequest { namespace: namespace.into(), ..Default::default() };
    merge::without_ipv6(merge::merge(nodes(flows), |_| None, &request))
}

fn lines(reply: &ListFlowsReply) -> Vec<String> {
    let name =
        |end: &Option<FlowEnd>| end.as_ref().unwrap().pod.map_or("?", |pod| reply.pods[pod as usize].name.as_str());
    let flows = reply.flows.iter();
    flows
        .map(|f| format!("{} {}:{} {:?} {}", name(&f.source), name(&f.destination), f.port, f.verdict(), f.count))
        .collect()
}

#[test]
fn a_flow_is_listed_once_with_the_verdict_of_its_last_node() {
    let denied = |port| RecordedFlow { denied: true, ..flow(port) };
    let reply = merged("", [vec![flow(1), flow(2), denied(3), flow(4)], vec![flow(1), denied(2)], vec![denied(5)]]);
    assert_eq!(
        lines(&reply),
        ["web db:1 Allowed 3", "web db:2 Denied 3", "web db:3 Denied 3", "web db:4 Unconfirmed 3"]
    );
}

#[test]
fn an_open_connection_needs_both_nodes_and_repeats_no_flow() {
    let open = |port| RecordedFlow { count: 0, ..flow(port) };
    let reply = merged("", [vec![open(1), open(2), open(3)], vec![open(1), flow(1), open(2), open(4)], vec![]]);
    assert_eq!(lines(&reply), ["web db:1 Allowed 3", "web db:2 Allowed 0"]);
}

#[test]
fn a_reused_address_names_the_pod_that_had_it_then() {
    let at = |port, seconds: u64| RecordedFlow { age_millis: seconds * 1000, ..flow(port) };
    let reply = merged("", [vec![], vec![at(1, 10), at(2, 600), at(3, 1000)], vec![]]);
    assert_eq!(lines(&reply), ["web db:1 Allowed 3", "old db:2 Allowed 3", "? db:3 Allowed 3"]);
}

#[test]
fn other_namespaces_are_left_out() {
    let of = |namespace| merged(namespace, [vec![], vec![flow(1)], vec![]]);
    assert!(of("other").flows.is_empty() && of("other").pods.is_empty());
    let mut reply = of("data");
    hide_pods(&mut reply, &["data".to_owned()].into());
    assert_eq!(lines(&reply), ["? db:1 Allowed 3"]);
    assert!(!format!("{reply:?}").contains("shop"));
}

#[test]
fn ipv6_flows_name_the_same_pods_and_are_omitted_for_older_clients() {
    let ipv6 = |port| RecordedFlow { source: 0, destination: 0, ..flow(port) };
    let to_db = |source: &str| Ipv6FlowAddresses { source: source.into(), destination: "fd00::af4:202".into() };
    let denied = RecordedFlow { denied: true, ..ipv6(2) };
    let mut nodes = nodes([vec![ipv6(2), flow(2)], vec![ipv6(4), ipv6(3), denied, flow(1)], vec![]]);
    nodes[0].ipv6_flows = [(0, to_db("fd00::af4:102"))].into();
    // The first is an outside host whose address ends as web's does.
    nodes[1].ipv6_flows = (0..).zip(["2001:db8::af4:102", "fd00::af4:101", "fd00::af4:102"].map(to_db)).collect();
    let merged = merge::merge(nodes, |_| None, &ListFlowsRequest::default());
    let reply = merged.list.as_ref().unwrap();
    assert_eq!(
        lines(reply),
        ["web db:1 Allowed 3", "web db:2 Unconfirmed 3", "web db:2 Denied 3", "? db:3 Allowed 3", "? db:4 Allowed 3"]
    );
    let kinds = [2, 3, 4].map(|index| reply.flows[index].source.as_ref().unwrap().kind());
    assert_eq!(kinds, [FlowEndKind::Pod, FlowEndKind::Node, FlowEndKind::External]);
    assert_eq!(merged.ipv6_flows[&2], to_db("fd00::af4:102"));
    assert_eq!(merged.ipv6_nodes["n1"].gateway, "fd00::af4:101");

    let older = merge::without_ipv6(merged);
    assert_eq!(lines(&older), ["web db:1 Allowed 3", "web db:2 Unconfirmed 3"]);
    assert_eq!(older.omitted, 3);
}
