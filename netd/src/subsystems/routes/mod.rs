//! Routes of the node: to its own Pods, and to the pod CIDRs of other nodes. Pure.
//!
//! Only routes that carry our protocol number are ever removed. One of somebody else's to the same destination
//! (another pod network's, left on the machine) is replaced: with it, Pods could not be reached.
//!
//! ```text
//! 10.244.2.0/24 via 172.30.0.12 dev eth1            as long as eth1 is up and has its address
//! unreachable 10.244.2.0/24 metric 4294967295       then this one: no default route gets to see Pods' packets
//! fd42::af4:200/120 via fe80::ac1e:c dev eth1       the same node's IPv6 range
//! ```

mod sync;

pub(crate) use sync::Routes;
pub use sync::Unrouted;

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::net::Ipv4Addr;

use crate::kernel::family::{Address, derive_default};
use crate::kernel::rtnl::{ROUTE_PROTOCOL, Route, Target};
use crate::state::cluster::Hop;
use crate::state::interfaces::LOOPBACK_INDEX;
use crate::subsystems::tunnel::OnLink;

/// Of the route that is left when the kernel has dropped the one over the underlay's interface.
const LAST_METRIC: u32 = u32::MAX;

/// What should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredRoutes<A: Address = Ipv4Addr> {
    /// Destination to hop.
    pub routes: BTreeMap<A::Network, Hop>,
    /// The node's own address: the source of what it sends to Pods itself.
    pub source: Option<A>,
    /// The source of what it sends through a [`Hop::Tunnel`] in IPv6, because that names the gateway's IPv4 address.
    pub gateway: Option<A>,
}

derive_default!(DesiredRoutes { routes, source, gateway });

/// What is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActualRoutes<A: Address = Ipv4Addr> {
    /// Routes of the main table.
    pub routes: Vec<Route<A>>,
    /// Interface indices by name.
    pub interfaces: BTreeMap<String, u32>,
    /// The underlay interface and its network, while it is up and has the node's address.
    pub underlay: Option<(u32, A::Network)>,
}

derive_default!(ActualRoutes { routes, interfaces, underlay });

/// One change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<A: Address = Ipv4Addr> {
    /// Make it, replacing the one to the same destination.
    Set(Route<A>),
    /// Remove it.
    Delete(Route<A>),
}

impl<A: Address> fmt::Display for Step<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, route) = match self {
            Self::Set(route) => ("set", route),
            Self::Delete(route) => ("delete", route),
        };
        write!(f, "{verb} route {} ", route.destination)?;
        match route.target {
            Target::Link(index) => write!(f, "dev {index}"),
            Target::Gateway(gateway, index) => write!(f, "via {gateway} dev {index}"),
            Target::OnLink(gateway, index) => write!(f, "via {gateway} dev {index} onlink"),
            Target::Unreachable | Target::Other => f.write_str("unreachable"),
        }?;
        if route.metric == 0 { Ok(()) } else { write!(f, " metric {}", route.metric) }
    }
}

/// What to do; empty when all is as it should be. Removals come first, so that an interface's
/// route never competes with an old one. O(routes).
pub fn plan<A: Address>(desired: &DesiredRoutes<A>, actual: &ActualRoutes<A>) -> Vec<Step<A>> {
    let on_link = OnLink::new(actual.underlay, &actual.routes);
    let resolved =
        desired.routes.iter().filter_map(|(destination, hop)| resolve(*destination, hop, desired, actual, &on_link));
    let to_nodes = desired.routes.iter().filter(|(_, hop)| matches!(hop, Hop::Node(_) | Hop::Tunnel { .. }));
    let wanted: Vec<Route<A>> = resolved.chain(to_nodes.map(|(cidr, _)| unreachable(*cidr, LAST_METRIC))).collect();
    let place = |route: &Route<A>| (route.destination, route.metric);
    let places: HashSet<_> = wanted.iter().map(place).collect();
    let mut steps: Vec<Step<A>> = actual
        .routes
        .iter()
        .filter(|route| route.protocol == ROUTE_PROTOCOL && !places.contains(&place(route)))
        .map(|route| Step::Delete(*route))
        .collect();
    let there: HashSet<&Route<A>> = actual.routes.iter().collect();
    steps.extend(wanted.iter().filter(|route| !there.contains(route)).map(|route| Step::Set(*route)));
    steps
}

/// Senders are told, rather than left waiting behind a default route.
fn unreachable<A: Address>(destination: A::Network, metric: u32) -> Route<A> {
    Route { destination, target: Target::Unreachable, source: None, metric, protocol: ROUTE_PROTOCOL }
}

/// None: not possible now (the interface is not there yet).
fn resolve<A: Address>(
    destination: A::Network,
    hop: &Hop,
    desired: &DesiredRoutes<A>,
    actual: &ActualRoutes<A>,
    on_link: &OnLink<A>,
) -> Option<Route<A>> {
    let route = |target| Route { destination, target, source: desired.source, metric: 0, protocol: ROUTE_PROTOCOL };
    Some(match hop {
        Hop::Interface(name) => route(Target::Link(*actual.interfaces.get(name)?)),
        Hop::Node(address) => {
            let (index, _) = actual.underlay?;
            let next_hop = A::next_hop(*address);
            if on_link.contains(next_hop) {
                route(Target::Gateway(next_hop, index))
            } else {
                unreachable(destination, 0)
            }
        }
        Hop::Tunnel { index, via, source: gateway } => {
            let target = via.map_or(Target::Link(*index), |via| Target::OnLink(A::next_hop(via), *index));
            Route { source: A::from_ip((*gateway).into()).or(desired.gateway), ..route(target) }
        }
        // The route only lets the node's own packets reach the rules that translate them, so any interface will do.
        Hop::Services => match actual.underlay {
            Some((index, _)) => route(Target::Link(index)),
            // IPv6 turns a route over loopback into an unreachable one.
            None if A::IS_IPV6 => return None,
            None => route(Target::Link(LOOPBACK_INDEX)),
        },
        Hop::Nowhere => unreachable(destination, 0),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ipnetwork::Ipv4Network;

    use super::*;
    use proptest::prelude::*;

    /// Does to the model of the kernel what the steps say.
    fn execute(steps: &[Step], actual: &mut ActualRoutes) {
        for step in steps {
            match step {
                Step::Set(route) => {
                    actual
                        .routes
                        .retain(|other| other.destination != route.destination || other.metric != route.metric);
                    actual.routes.push(*route);
                }
                Step::Delete(route) => actual.routes.retain(|other| other != route),
            }
        }
    }

    fn kernel() -> ActualRoutes {
        ActualRoutes {
            routes: vec![Route {
                destination: "172.30.0.0/24".parse().unwrap(),
                target: Target::Link(2),
                source: None,
                metric: 0,
                protocol: 2,
            }],
            interfaces: BTreeMap::from([("trl1".into(), 5), ("trl2".into(), 6)]),
            underlay: Some((2, "172.30.0.11/24".parse().unwrap())),
        }
    }

    fn hop() -> impl Strategy<Value = Hop> {
        prop_oneof![
            Just(Hop::Interface("trl1".into())),
            Just(Hop::Interface("missing".into())),
            Just(Hop::Node("172.30.0.12".parse().unwrap())),
            Just(Hop::Node("192.168.0.12".parse().unwrap())),
            Just(Hop::Nowhere),
        ]
    }

    fn desired() -> impl Strategy<Value = DesiredRoutes> {
        proptest::collection::btree_map(0u8..20, hop(), 0..10).prop_map(|map| DesiredRoutes {
            routes: map.into_iter().map(|(n, hop)| (format!("10.244.{n}.0/24").parse().unwrap(), hop)).collect(),
            source: Some("172.30.0.11".parse().unwrap()),
            gateway: None,
        })
    }

    proptest! {
        #[test]
        fn planning_again_yields_nothing(first in desired(), second in desired()) {
            let mut actual = kernel();
            for wanted in [&first, &second] {
                let steps = plan(wanted, &actual);
                execute(&steps, &mut actual);
                prop_assert_eq!(plan(wanted, &actual), vec![]);
            }
            prop_assert!(actual.routes.contains(&kernel().routes[0]), "others' routes stay");
        }
    }

    #[test]
    fn services_have_a_route_without_the_underlay() {
        let routes = BTreeMap::from([("10.96.0.0/16".parse().unwrap(), Hop::Services)]);
        let desired: DesiredRoutes = DesiredRoutes { routes, ..DesiredRoutes::default() };
        let mut actual = kernel();
        for (underlay, expected) in [(None, "dev 1"), (kernel().underlay, "dev 2")] {
            actual.underlay = underlay;
            let steps = plan(&desired, &actual);
            let listed: Vec<String> = steps.iter().map(ToString::to_string).collect();
            assert_eq!(listed, [format!("set route 10.96.0.0/16 {expected}")]);
            execute(&steps, &mut actual);
        }
    }

    #[test]
    fn a_dead_nodes_route_becomes_unreachable() {
        let mut actual = kernel();
        let cidr: Ipv4Network = "10.244.2.0/24".parse().unwrap();
        let alive: DesiredRoutes = DesiredRoutes {
            routes: BTreeMap::from([(cidr, Hop::Node("172.30.0.12".parse().unwrap()))]),
            ..DesiredRoutes::default()
        };
        execute(&plan(&alive, &actual), &mut actual);
        let dead: DesiredRoutes =
            DesiredRoutes { routes: BTreeMap::from([(cidr, Hop::Nowhere)]), ..DesiredRoutes::default() };
        let steps = plan(&dead, &actual);
        assert_eq!(
            steps.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["delete route 10.244.2.0/24 unreachable metric 4294967295", "set route 10.244.2.0/24 unreachable"]
        );
    }

    #[test]
    fn the_pods_of_a_node_of_another_network_are_unreachable() {
        let actual = kernel();
        let [near, far]: [Ipv4Network; 2] = ["10.244.2.0/24", "10.244.3.0/24"].map(|text| text.parse().unwrap());
        let [on_link, elsewhere]: [Ipv4Addr; 2] = ["172.30.0.12", "172.31.0.13"].map(|text| text.parse().unwrap());
        let desired = DesiredRoutes {
            routes: BTreeMap::from([(near, Hop::Node(on_link)), (far, Hop::Node(elsewhere))]),
            ..DesiredRoutes::default()
        };
        let steps = |actual: &ActualRoutes| -> Vec<String> {
            let steps = plan(&desired, actual);
            // The last resorts come last.
            steps.iter().map(ToString::to_string).filter(|step| !step.ends_with(" metric 4294967295")).collect()
        };
        assert_eq!(
            steps(&actual),
            ["set route 10.244.2.0/24 via 172.30.0.12 dev 2", "set route 10.244.3.0/24 unreachable"]
        );
        // Before the own address is known, nobody is judged.
        let unknown = ActualRoutes { underlay: None, ..actual };
        assert!(steps(&unknown).is_empty());
        assert_eq!(plan(&desired, &unknown).len(), 2, "but what is for Pods goes nowhere else");
    }
}
