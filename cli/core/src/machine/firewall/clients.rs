//! Who may reach the published ports: node ports, load balancers and host ports.
//!
//! A firewall is opened to anyone only if that voids no ban and no allow-list. Otherwise it is opened to the other nodes,
//! and to the clients that the user names. Over IPv6, where no NAT shields a node, it is opened only to those.

use ipnetwork::IpNetwork;

use super::{Blocker, Firewall, Owner, Traffic, address, ask_netd};
use crate::machine::facts::{Grade, Line};
use crate::machine::firewalld;
use crate::machine::forwarding::{Forwarded, outside};
use crate::machine::networks::{Network, anyone};
use crate::machine::ufw::Ufw;

const PUBLISHED: &str = "node ports, load balancers and host ports";
const HOW_TO_ADD: &str = "`sudo trellis node check --open-firewall --publish-to CIDR` adds others";

/// Who gets in.
pub(super) struct Admitted {
    pub text: String,
    /// Apart from bans.
    pub is_anyone: bool,
}

impl Firewall<'_> {
    /// Empty for IPv6, in which a node sends to other nodes' Pods from an address of the Pod range.
    pub(super) fn peer_addresses(&self) -> Vec<IpNetwork> {
        let peers = self.peers.iter().filter_map(|peer| address(&peer.address));
        self.in_family(peers.map(IpNetwork::from))
    }

    fn own_clients(&self) -> Vec<IpNetwork> {
        self.in_family(self.clients.iter().copied())
    }

    fn in_family(&self, networks: impl Iterator<Item = IpNetwork>) -> Vec<IpNetwork> {
        networks.filter(|network| network.family() == self.family()).collect()
    }

    pub(super) fn cluster_addresses(&self) -> Vec<IpNetwork> {
        [self.peer_addresses(), vec![self.address.into()]].concat()
    }

    /// The sources that must reach the Pods. `listed` are those that the firewall trusts as nodes already.
    pub(super) fn sources(&self, can_admit_anyone: bool, listed: Vec<IpNetwork>) -> Vec<IpNetwork> {
        if can_admit_anyone && self.clients.is_empty() && self.pods.is_ipv4() {
            return vec![anyone(self.family())];
        }
        let mut sources: Vec<IpNetwork> = Vec::new();
        for source in [self.own_clients(), listed, self.peer_addresses()].concat() {
            if !sources.iter().any(|earlier| source.is_subnet_of(*earlier)) {
                sources.extend(IpNetwork::new(source.network(), source.prefix()));
            }
        }
        sources
    }

    pub(super) fn sources_for_ufw(&self, ufw: &Ufw) -> Vec<IpNetwork> {
        if self.pods.is_ipv6() {
            return self.sources(false, Vec::new());
        }
        let dropped = ask_netd(&[outside(self.family())], self.unused_address(), "--tcp");
        let knows_all_rules = !dropped.iter().any(|found| found.has_rules_outside_ufw);
        let can_admit_anyone = knows_all_rules && ufw.can_admit_anyone(self.pods, &self.cluster_addresses());
        self.sources(can_admit_anyone, ufw.node_sources(self.pods))
    }

    pub(super) fn sources_for_firewalld(&self) -> Vec<IpNetwork> {
        if self.pods.is_ipv6() {
            return self.sources(false, Vec::new());
        }
        let listed = firewalld::allow_list(&firewalld::list_zones().unwrap_or_default(), self.pods);
        self.sources(listed.is_none(), listed.unwrap_or_default())
    }

    /// The chains that drop a connection from one of `clients` to a Pod. ufw's own files tell more, and netd opens
    /// Docker's policy.
    fn blockers_of(&self, clients: &[IpNetwork], probed: Option<Forwarded>) -> Vec<Blocker> {
        // An allow-list may have any one address of a range, but hardly both ends.
        let ends = |range: &IpNetwork| {
            if range.prefix() == 0 { [outside(self.family()); 2] } else { [range.network(), range.broadcast()] }
        };
        let sources: Vec<_> = clients.iter().flat_map(ends).collect();
        let found = ask_netd(&sources, self.unused_address(), "--tcp");
        let mut blockers: Vec<_> =
            found.into_iter().map(|found| Blocker { traffic: Traffic::ToPods, ..found.blocker }).collect();
        if blockers.is_empty() && !clients.is_empty() && probed.is_some_and(|probed| !probed.from_outside) {
            blockers.extend(Blocker::legacy(self.family(), Traffic::ToPods));
        }
        blockers.retain(|blocker| !matches!(blocker.owner, Owner::Ufw | Owner::Docker));
        blockers
    }

    /// What keeps out the clients that the user has named.
    pub(super) fn dropped_clients(&self, probed: Option<Forwarded>) -> Vec<(Blocker, Line)> {
        let clients = self.own_clients();
        let explain = |blocker: Blocker| {
            let text = format!("{} may drop packets from {} to Pods", blocker.name(), listed(&clients));
            (blocker, Line::new(Grade::Warn, text))
        };
        self.blockers_of(&clients, probed).into_iter().map(explain).collect()
    }

    pub(super) fn admitted(&self, probed: Option<Forwarded>) -> Admitted {
        let everyone = anyone(self.family());
        let only = |text: String| Admitted { text: format!("{text}; {HOW_TO_ADD}"), is_anyone: false };
        let all = |text| Admitted { text, is_anyone: true };
        // firewalld forwards every translated connection.
        let blockers = self.blockers_of(&[everyone], probed);
        if let Some(blocker) = blockers.iter().find(|blocker| blocker.owner != Owner::Firewalld) {
            return only(format!("{PUBLISHED} admit only the sources that {} accepts", blocker.name()));
        }
        let Some(ufw) = Ufw::of_family(self.family()) else {
            return all(format!("{PUBLISHED} admit anyone whom no firewall rule bans from the Pods"));
        };
        let [allowed, denied] = [true, false].map(|allowed| ufw.routed_sources(self.pods, allowed));
        let except = if denied.is_empty() { String::new() } else { format!(", except {}", listed(&denied)) };
        match &allowed[..] {
            [] => only(format!("ufw admits no other machine to {PUBLISHED}")),
            _ if allowed.contains(&everyone) => all(format!("ufw admits anyone to {PUBLISHED}{except}")),
            _ => only(format!("ufw admits only {} to {PUBLISHED}{except}", listed(&allowed))),
        }
    }
}

fn listed(networks: &[IpNetwork]) -> String {
    const MAX_NAMED: usize = 8;
    let mut names: Vec<String> = networks.iter().take(MAX_NAMED).map(ToString::to_string).collect();
    if networks.len() > MAX_NAMED {
        names.push(format!("{} more", networks.len() - MAX_NAMED));
    }
    names.join(", ")
}
