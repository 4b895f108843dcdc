#![allow(clippy::unwrap_used)]

use super::*;

const NEAR: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 12);
const FAR: Ipv4Addr = Ipv4Addr::new(172, 31, 0, 13);
const ROUTER: Target = Target::Gateway(Ipv4Addr::new(172, 30, 0, 1), 2);

fn on_link(own: &str, routes: &[(&str, Target)]) -> OnLink {
    let route = |(destination, target): &(&str, Target)| Route {
        destination: destination.parse().unwrap(),
        target: *target,
        source: None,
        metric: 0,
        protocol: 3,
    };
    OnLink::new(Some((2, own.parse().unwrap())), &routes.iter().map(route).collect::<Vec<_>>())
}

fn plan(mode: Mode, peers: &[(Ipv4Addr, Option<NodeTunnel>)]) -> Plan {
    let cidrs = ["10.244.2.0/24".parse().unwrap()];
    let peers: Vec<Peer<'_>> = peers
        .iter()
        .map(|(address, tunnel)| Peer { address: *address, pod_cidrs: &cidrs, tunnel: tunnel.as_ref() })
        .collect();
    Plan::new(mode, &peers, &on_link("172.30.0.11/24", &[("0.0.0.0/0", ROUTER)]))
}

fn with(device: Option<Device>) -> Option<NodeTunnel> {
    Some(NodeTunnel { device, ..NodeTunnel::default() })
}

fn with_key(byte: u8) -> Option<NodeTunnel> {
    let public_key = Some(BASE64_STANDARD.encode([byte; 32]));
    Some(NodeTunnel { device: Some(Device::Wireguard), public_key, ..NodeTunnel::default() })
}

#[test]
fn the_kernels_best_route_decides_what_is_on_link() {
    for (own, routes, expected) in [
        ("172.30.0.11/24", vec![("172.30.0.0/24", Target::Link(2)), ("0.0.0.0/0", ROUTER)], true),
        ("172.30.0.11/32", vec![("172.30.0.0/24", Target::Link(2))], true),
        ("172.30.0.11/32", vec![("172.30.0.1/32", Target::Link(2)), ("0.0.0.0/0", ROUTER)], false),
        ("172.30.0.11/24", vec![("172.30.0.0/24", Target::Link(2)), ("172.30.0.12/32", ROUTER)], false),
        ("172.30.0.11/32", vec![("172.30.0.0/24", Target::Link(3))], false),
        // The interface is down, and another one has the default route.
        ("172.30.0.11/24", vec![("0.0.0.0/0", ROUTER)], true),
    ] {
        assert_eq!(on_link(own, &routes).contains(NEAR), expected, "{own} {routes:?}");
    }
}

#[test]
fn one_subnet_needs_no_device() {
    let plan = plan(Mode::Auto, &[(NEAR, with(None))]);
    assert_eq!(plan, Plan { direct: [NEAR].into(), ..Plan::default() });
}

#[test]
fn an_off_link_node_is_used_once_it_is_ready_to_receive() {
    let waiting = plan(Mode::Auto, &[(NEAR, with(None)), (FAR, with(None))]);
    assert_eq!((waiting.device, waiting.required, waiting.endpoints.len()), (Some(Device::Vxlan), true, 0));
    let ready = plan(Mode::Auto, &[(NEAR, with(None)), (FAR, with(Some(Device::Vxlan)))]);
    assert!(ready.endpoints.contains_key(&FAR));
    assert_eq!(ready.direct, [NEAR].into());
}

#[test]
fn a_node_receives_for_a_peer_that_needs_it_without_needing_it_itself() {
    let needy = NodeTunnel { device: Some(Device::Vxlan), required: true, ..NodeTunnel::default() };
    let plan = plan(Mode::Auto, &[(NEAR, Some(needy))]);
    assert_eq!((plan.device, plan.required), (Some(Device::Vxlan), false));
    assert!(plan.direct.contains(&NEAR) && plan.endpoints.contains_key(&NEAR));
}

#[test]
fn nodes_of_the_first_release_keep_their_direct_routes() {
    assert_eq!(plan(Mode::Auto, &[(FAR, None)]), Plan::default());
    assert_eq!(plan(Mode::Vxlan, &[(NEAR, None)]).direct, [NEAR].into());
    assert!(plan(Mode::Vxlan, &[(NEAR, with(Some(Device::Vxlan)))]).direct.is_empty());
}

#[test]
fn wireguard_never_falls_back() {
    let bad_key = NodeTunnel { public_key: Some("AAAA".into()), ..with_key(1).unwrap() };
    for tunnel in [None, with(None), with(Some(Device::Vxlan)), with(Some(Device::Wireguard)), Some(bad_key)] {
        let plan = plan(Mode::Wireguard, &[(NEAR, tunnel.clone())]);
        assert!(plan.direct.is_empty() && plan.endpoints.is_empty(), "{tunnel:?}");
    }
    let twice = plan(Mode::Wireguard, &[(NEAR, with_key(1)), (FAR, with_key(1))]);
    assert_eq!(twice.endpoints.iter().map(|(a, e)| (*a, e.key)).collect::<Vec<_>>(), [(NEAR, Some([1; 32]))]);
}

#[test]
fn a_node_is_guarded_before_it_publishes_its_device() {
    let plan = plan(Mode::Vxlan, &[(NEAR, with(None))]);
    assert!(plan.endpoints.is_empty() && plan.peers.contains(&NEAR));
}

#[test]
fn wireguard_confines_the_pod_network_unless_it_contains_a_node() {
    let ranges = ["10.244.0.0/16", "172.31.0.0/16", "172.30.0.0/16"].map(|range| range.parse().unwrap());
    let with_ranges = |mode| plan(mode, &[(FAR, with_key(1))]).with_pod_network(&ranges, NEAR);
    assert_eq!(with_ranges(Mode::Wireguard).confined, ranges[..1]);
    assert!(with_ranges(Mode::Wireguard).encrypted.contains(&ranges[0]));
    assert!(with_ranges(Mode::Vxlan).confined.is_empty());
}
