#![allow(clippy::unwrap_used)]
use super::*;
use crate::kernel::rtnl::{ROUTE_PROTOCOL, Route, Target};
use proptest::prelude::*;

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 1);
const NODE: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 5);

fn pod(n: u8) -> PodLink {
    PodLink { uid: format!("uid-{n}"), address: Ipv4Addr::new(10, 244, 1, n) }
}

fn interface(index: u32, name: &str, mtu: u32) -> Link {
    Link {
        index,
        name: name.into(),
        up: false,
        mtu,
        mac: None,
        alias: None,
        operational: false,
        carrier: false,
        packets: 0,
        ..Link::default()
    }
}

#[test]
fn only_our_interfaces_are_taken_for_ours() {
    for other in [
        "lo",
        "eth0",
        "trl",
        "trl0",
        "trl-0123456789",
        "trlxyz456789abc",
        "trl0123456789AB",
        "trunk0",
        "tr0123456789abc",
    ] {
        assert!(!is_host_interface(other), "{other}");
    }
    assert!(is_host_interface("trl0123456789ab"));
    assert!(is_host_interface(&host_interface("uid")));
}

/// A model of two namespaces' worth of kernel.
struct Kernel {
    actual: ActualLinks,
    next: u32,
    mtu: u32,
}

impl Kernel {
    fn new(held: &[u8]) -> Self {
        let new = || Inside { side: PodSide::default(), record: Record::new(1500) };
        let pods = held.iter().map(|n| (pod(*n).uid, new())).collect();
        Self { actual: ActualLinks { pods, ..ActualLinks::default() }, next: 10, mtu: 1500 }
    }

    fn side(&mut self, uid: &str) -> (&mut PodSide, u32) {
        let side = &mut self.actual.pods.get_mut(uid).unwrap().side;
        let index = side.link.as_ref().map_or(0, |link| link.index);
        (side, index)
    }

    /// Inspects every Pod, and carries out one plan.
    fn settle(&mut self, desired: &DesiredLinks) -> Vec<Step> {
        self.mtu = desired.mtu;
        for pod in &desired.pods {
            let Inside { side, record } = self.actual.pods.get_mut(&pod.uid).unwrap();
            match &side.link {
                Some(link) => record.observe_mtu(link.mtu, desired.mtu),
                None => record.on_link_lost(),
            }
            record.observe(side, pod.address, GATEWAY);
        }
        let steps = plan(desired, &self.actual);
        steps.iter().for_each(|step| self.execute(step));
        steps
    }

    fn execute(&mut self, step: &Step) {
        let mtu = self.mtu;
        let route = |destination: &str, target| Route {
            destination: destination.parse().unwrap(),
            target,
            source: None,
            metric: 0,
            protocol: ROUTE_PROTOCOL,
        };
        match step {
            Step::Delete(name) => drop(self.actual.host.remove(name).unwrap()),
            Step::GatewayAddress(ip) => self.actual.loopback.push((*ip).into()),
            Step::Create(pod) => {
                let name = host_interface(&pod.uid);
                self.next += 1;
                let host = interface(self.next, &name, mtu);
                assert!(self.actual.host.insert(name, host).is_none());
                self.side(&pod.uid).0.link = Some(interface(2, POD_INTERFACE, mtu));
            }
            Step::PodMtu(uid, mtu) => self.side(uid).0.link.as_mut().unwrap().mtu = *mtu,
            Step::PodRecord(uid, record) => self.actual.pods.get_mut(uid).unwrap().record = record.clone(),
            Step::PodAddress(pod) => self.side(&pod.uid).0.addresses.push(pod.address),
            Step::PodUp(uid) => self.side(uid).0.link.as_mut().unwrap().up = true,
            Step::PodNeighbour(uid) => {
                let (side, index) = self.side(uid);
                side.neighbours.push(Neighbour { index, address: GATEWAY, mac: HOST_MAC });
            }
            Step::PodGatewayRoute(uid) => {
                let (side, index) = self.side(uid);
                assert!(side.link.as_ref().unwrap().up, "a route needs a link that is up");
                side.routes.push(route("10.244.1.1/32", Target::Link(index)));
            }
            Step::PodDefaultRoute(uid) => {
                let (side, index) = self.side(uid);
                assert!(side.routes.iter().any(|r| r.destination.prefix() == 32), "the gateway must be known");
                side.routes.push(route("0.0.0.0/0", Target::Gateway(GATEWAY, index)));
            }
            Step::PodNodeRoute(uid, node) => {
                let (side, index) = self.side(uid);
                side.routes.push(route(&format!("{node}/32"), Target::Gateway(GATEWAY, index)));
            }
            Step::HostUp(pod) => {
                let link = self.actual.host.get_mut(&host_interface(&pod.uid)).unwrap();
                (link.up, link.mtu, link.alias) = (true, mtu, Some(pod.uid.clone()));
            }
            Step::HostNeighbour(pod) => {
                let index = self.actual.host[&host_interface(&pod.uid)].index;
                self.actual.neighbours.push(Neighbour { index, address: pod.address, mac: pod_mac(pod.address) });
            }
        }
    }
}

fn desired(pods: &[u8], gone: &[u8]) -> DesiredLinks {
    DesiredLinks {
        pods: pods.iter().map(|n| pod(*n)).collect(),
        gateway: Some(GATEWAY),
        node: Some(NODE),
        mtu: 1500,
        gone: gone.iter().map(|n| host_interface(&pod(*n).uid)).collect(),
    }
}

#[test]
fn only_a_second_interface_in_the_nodes_subnet_adds_a_route_to_the_node() {
    for (destination, protocol, is_needed) in [
        ("192.168.1.0/24", SUBNET_ROUTE_PROTOCOL, true),
        ("192.168.2.0/24", SUBNET_ROUTE_PROTOCOL, false),
        ("128.0.0.0/1", 3, false),
    ] {
        let (desired, mut kernel) = (desired(&[7], &[]), Kernel::new(&[7]));
        plan(&desired, &kernel.actual).iter().for_each(|step| kernel.execute(step));
        let destination = destination.parse().unwrap();
        let route = Route { destination, target: Target::Link(9), source: None, metric: 0, protocol };
        kernel.side("uid-7").0.routes.push(route);
        assert_eq!(kernel.settle(&desired).contains(&Step::PodNodeRoute("uid-7".into(), NODE)), is_needed);
        assert_eq!(kernel.settle(&desired), []);
        kernel.side("uid-7").0.routes.retain(|route| route.destination != NODE.host());
        assert_eq!(kernel.settle(&desired), [], "the Pod may delete it");
    }
}

#[test]
fn a_new_pod_takes_these_steps() {
    let steps = plan(&desired(&[7], &[]), &Kernel::new(&[7]).actual);
    let name = host_interface("uid-7");
    assert_eq!(name.len(), 15);
    assert_eq!(
        steps.iter().map(ToString::to_string).collect::<Vec<_>>(),
        [
            "add address 10.244.1.1/32 to lo".to_owned(),
            format!("add veth {name} for pod uid-7 (10.244.1.7)"),
            "pod uid-7: add address 10.244.1.7/32 to eth0".into(),
            "pod uid-7: set eth0 up".into(),
            "pod uid-7: set the gateway's hardware address".into(),
            "pod uid-7: set the route to the gateway".into(),
            "pod uid-7: set the default route".into(),
            "pod uid-7: record the setup".into(),
            format!("set {name} up"),
            format!("set the hardware address of 10.244.1.7 on {name}"),
        ]
    );
}

#[test]
fn a_pod_that_nobody_handed_over_waits() {
    let mut kernel = Kernel::new(&[]);
    kernel.actual.loopback.push(GATEWAY.into());
    assert_eq!(plan(&desired(&[7], &[]), &kernel.actual), vec![]);
}

#[test]
fn both_ends_follow_the_underlays_mtu_but_for_a_pods_own_smaller_one() {
    let mut kernel = Kernel::new(&[7, 8]);
    let mut wanted = desired(&[7, 8], &[]);
    let settle = |kernel: &mut Kernel, wanted: &DesiredLinks| {
        kernel.settle(wanted);
        assert_eq!(kernel.settle(wanted), vec![]);
        ["uid-7", "uid-8"].map(|uid| kernel.actual.pods[uid].side.link.as_ref().unwrap().mtu)
    };
    assert_eq!(settle(&mut kernel, &wanted), [1500, 1500]);
    kernel.side("uid-8").0.link.as_mut().unwrap().mtu = 1300;
    for mtu in [1500, 9000, 1400] {
        wanted.mtu = mtu;
        assert_eq!(settle(&mut kernel, &wanted), [mtu, 1300]);
    }
}

proptest! {
    /// After any damage, one plan leads to where planning again yields nothing, and each Pod is as it left itself.
    #[test]
    fn one_plan_repairs_the_node_and_undoes_nothing_in_a_pod(
        damage in proptest::collection::vec((2u8..5, 0u8..9), 0..12),
        stays in proptest::collection::btree_set(2u8..5, 0..4),
    ) {
        let mut kernel = Kernel::new(&[2, 3, 4]);
        let wanted = desired(&[2, 3, 4], &[]);
        kernel.settle(&wanted);
        for (n, what) in damage {
            let PodLink { uid, address } = pod(n);
            let name = host_interface(&uid);
            let view = |side: &PodSide| (side.missing(address, GATEWAY), side.link.as_ref().map(|link| link.mtu));
            let side = &mut kernel.actual.pods.get_mut(&uid).unwrap().side;
            match what {
                0 => kernel.actual.host.get_mut(&name).unwrap().up = false,
                1 => kernel.actual.neighbours.clear(),
                2 => kernel.actual.loopback.clear(),
                3 => { side.addresses.clear(); side.routes.clear(); }
                4 => side.routes.retain(|route| route.destination.prefix() > 0),
                5 => side.neighbours.clear(),
                6 => side.link.as_mut().unwrap().mtu = 1300,
                7 => *side = PodSide { link: Some(interface(2, POD_INTERFACE, 1400)), ..PodSide::default() },
                _ => {}
            }
            let before = view(side);
            if what == 8 {
                *side = PodSide::default();
                kernel.actual.host.remove(&name);
            }
            kernel.settle(&wanted);
            prop_assert_eq!(kernel.settle(&wanted), vec![]);
            prop_assert!(kernel.actual.host[&name].up);
            let (mut missing, mtu) = view(&kernel.actual.pods[&uid].side);
            // A new link gets no neighbour without an address.
            if before.0.contains(&Part::Address) && !before.0.contains(&Part::Neighbour) {
                missing.remove(&Part::Neighbour);
            }
            prop_assert_eq!((missing, mtu), before);
        }
        let (stays, gone): (Vec<u8>, Vec<u8>) = (2..5).partition(|n| stays.contains(n));
        let wanted = desired(&stays, &gone);
        kernel.settle(&wanted);
        prop_assert_eq!(kernel.actual.host.len(), stays.len());
        prop_assert_eq!(kernel.settle(&wanted), vec![]);
    }
}
