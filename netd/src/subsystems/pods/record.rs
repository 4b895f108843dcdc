//! What netd has set up inside a Pod, and what the Pod has made of it. Pure.
//!
//! A Pod's namespace is the Pod's own once it is set up. netd sets it up again only after a loss that the Pod did not
//! choose, such as that of its link, and then leaves out what the Pod had removed: a VPN's kill switch stays in force.
//!
//! The record is the alias of the Pod's `lo`, so it outlives both netd and the link, and ends with the namespace.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use trellis_proto::pod_link::HOST_MAC;

use crate::kernel::family::{Address, Network, derive_default};
use crate::kernel::rtnl::{Link, Neighbour, Route, Target};

const ALIAS_PREFIX: &str = "trellis ";

/// What is inside a Pod, in one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodSide<A: Address = std::net::Ipv4Addr> {
    /// eth0, if there is one.
    pub link: Option<Link>,
    /// The addresses of all interfaces, because a Pod may move its own to a bridge.
    pub addresses: Vec<A>,
    /// Permanent neighbours.
    pub neighbours: Vec<Neighbour<A>>,
    /// Routes of the main table.
    pub routes: Vec<Route<A>>,
}

derive_default!(PodSide { link, addresses, neighbours, routes });

impl<A: Address> PodSide<A> {
    /// The parts of the setup that are not there.
    pub(super) fn missing(&self, address: A, gateway: A) -> BTreeSet<Part> {
        let index = self.link.as_ref().map_or(0, |link| link.index);
        let has_route = |destination: A::Network, target| {
            self.routes.iter().any(|route| route.destination == destination && route.target == target)
        };
        let parts = [
            (Part::Address, self.addresses.contains(&address)),
            (Part::Up, self.link.as_ref().is_some_and(|link| link.up)),
            (Part::Neighbour, self.neighbours.contains(&Neighbour { index, address: gateway, mac: HOST_MAC })),
            (Part::Gateway, has_route(gateway.host(), Target::Link(index))),
            (Part::Default, has_route(A::ANY, Target::Gateway(gateway, index))),
        ];
        parts.into_iter().filter(|(_, is_there)| !is_there).map(|(part, _)| part).collect()
    }

    pub(super) fn has_any_default_route(&self) -> bool {
        self.routes.iter().any(|route| route.destination.prefix() == 0)
    }
}

/// What netd sets up in each family, in that order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Part {
    Address,
    Up,
    Neighbour,
    /// The route to the gateway.
    Gateway,
    /// The default route.
    Default,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Setup {
    /// netd has yet to set this family up, so what is missing says nothing about the Pod's wishes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) pending: bool,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) removed: BTreeSet<Part>,
}

/// See the module documentation. As an alias, it has at most 255 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The node's MTU when netd last set that of eth0.
    pub(super) mtu: u32,
    /// The MTU that the Pod has chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    own_mtu: Option<u32>,
    /// The node's address, if netd has added a route to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) node: Option<std::net::IpAddr>,
    v4: Setup,
    v6: Setup,
}

impl Record {
    /// For a namespace in which everything is still to be set up.
    pub(super) fn new(mtu: u32) -> Self {
        let mut record = Self::finished(mtu);
        record.on_link_lost();
        record
    }

    /// For a namespace that was set up without a record.
    pub(super) fn finished(mtu: u32) -> Self {
        Self { mtu, ..Self::default() }
    }

    pub(super) fn from_alias(alias: &str) -> Option<Self> {
        serde_json::from_str(alias.strip_prefix(ALIAS_PREFIX)?).ok()
    }

    pub(super) fn to_alias(&self) -> String {
        format!("{ALIAS_PREFIX}{}", serde_json::to_string(self).unwrap_or_default())
    }

    pub(super) fn setup<A: Address>(&self) -> &Setup {
        if A::IS_IPV6 { &self.v6 } else { &self.v4 }
    }

    pub(super) fn setup_mut<A: Address>(&mut self) -> &mut Setup {
        if A::IS_IPV6 { &mut self.v6 } else { &mut self.v4 }
    }

    pub(super) fn has_removed_address<A: Address>(&self) -> bool {
        self.setup::<A>().removed.contains(&Part::Address)
    }

    /// The MTU that eth0 should have on a node with this one. A larger one would only lose packets.
    pub(super) fn mtu_for(&self, node: u32) -> u32 {
        self.own_mtu.map_or(node, |own| own.min(node))
    }

    pub(super) fn on_link_lost(&mut self) {
        self.v4.pending = true;
        self.v6.pending = true;
        self.node = None;
    }

    /// Notes what the Pod has removed or put back. Its link must exist.
    pub(super) fn observe<A: Address>(&mut self, side: &PodSide<A>, address: A, gateway: A) {
        let setup = self.setup_mut::<A>();
        if !setup.pending {
            setup.removed = side.missing(address, gateway);
        }
    }

    /// Notes an MTU that netd has not set. `node` is the node's present one.
    pub(super) fn observe_mtu(&mut self, found: u32, node: u32) {
        if !self.v4.pending && found != self.mtu_for(self.mtu) && found != self.mtu_for(node) {
            self.own_mtu = (found != node).then_some(found);
        }
    }

    /// The parts to set up now.
    pub(super) fn owed<A: Address>(&self, side: &PodSide<A>, address: A, gateway: A) -> BTreeSet<Part> {
        let Setup { pending, removed } = self.setup::<A>();
        if !pending {
            return BTreeSet::new();
        }
        let missing = side.missing(address, gateway);
        let mut removed = removed.clone();
        // Whether the link is up is settled with IPv4.
        if A::IS_IPV6 {
            removed.insert(Part::Up);
        }
        let mut owed = &missing - &removed;
        // Routes need an address and a link that is up.
        if [Part::Address, Part::Up].iter().any(|part| missing.contains(part) && removed.contains(part)) {
            owed.retain(|part| matches!(part, Part::Address | Part::Up));
        }
        // Any will do: a Pod that sends everything through a tunnel means it.
        if side.has_any_default_route() {
            owed.remove(&Part::Default);
        }
        // The kernel accepts a default route only through a gateway that it can reach.
        if owed.contains(&Part::Default) && missing.contains(&Part::Gateway) {
            owed.insert(Part::Gateway);
        }
        owed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_record_fits_an_alias_and_reads_back() {
        let removed = [Part::Address, Part::Up, Part::Neighbour, Part::Gateway, Part::Default].into();
        let setup = Setup { pending: true, removed };
        let node = Some([255_u8; 4].into());
        let record = Record { mtu: 65535, own_mtu: Some(65535), node, v4: setup.clone(), v6: setup };
        let alias = record.to_alias();
        assert!(alias.len() < 255, "{alias}");
        assert_eq!(Record::from_alias(&alias), Some(record));
        assert_eq!(Record::from_alias("the Pod's own words"), None);
    }
}
