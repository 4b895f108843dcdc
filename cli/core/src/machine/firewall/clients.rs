//! Who may reach the published ports: node ports, load balancers and host ports.
//!
//! A firewall is opened to anyone only if that voids no ban and no allow-list. Otherwise it is opened to the other nodes,
//! and to the clients that the user names.

use ipnetwork::Ipv4Network;

use super::{ANYONE, Blocker, Firewall, Owner, Traffic, address, ask_netd};
use crate::machine::facts::{Grade, Line};
use crate::machine::firewalld;
use crate::machine::forwarding::{Forwarded, OUTSIDE};
use crate::machine::ufw::Ufw;

const PUBLISHED: &str = "node ports, load balancers and host ports";
const HOW_TO_ADD: &str = "`sudo trellis node check --open-firewall --publish-to CIDR` adds others";

impl Firewall<'_> {
    pub(super) fn peer_addresses(&self) -> Vec<Ipv4Network> {
        self.peers.iter().filter_map(|peer| address(&peer.address)).map(Ipv4Network::from).collect()
    }

    pub(super) fn cluster_addresses(&self) -> Vec<Ipv4Network> {
        [self.peer_addresses(), vec![self.address.into()]].concat()
    }

    /// The sources that must reach the Pods. `listed` are those that the firewall trusts as nodes already.
    pub(super) fn sources(&self, can_admit_anyone: bool, listed: Vec<Ipv4Network>) -> Vec<Ipv4Network> {
        if can_admit_anyone && self.clients.is_empty() {
            return vec![ANYONE];
        }
        let mut sources: Vec<Ipv4Network> = Vec::new();
        for source in [self.clients, &listed, &self.peer_addresses()].concat() {
            if !sources.iter().any(|earlier| source.is_subnet_of(*earlier)) {
                sources.extend(Ipv4Network::new(source.network(), source.prefix()));
            }
        }
        sources
    }

    pub(super) fn sources_for_ufw(&self, ufw: &Ufw) -> Vec<Ipv4Network> {
        let dropped = ask_netd(&[OUTSIDE], self.pods.broadcast(), "--tcp");
        let knows_all_rules = !dropped.iter().any(|found| found.has_rules_outside_ufw);
        let can_admit_anyone = knows_all_rules && ufw.can_admit_anyone(self.pods, &self.cluster_addresses());
        self.sources(can_admit_anyone, ufw.node_sources(self.pods))
    }

    pub(super) fn sources_for_firewalld(&self) -> Vec<Ipv4Network> {
        let listed = firewalld::allow_list(&firewalld::list_zones().unwrap_or_default(), self.pods);
        self.sources(listed.is_none(), listed.unwrap_or_default())
    }

    /// The chains that drop a connection from one of `clients` to a Pod. ufw's own files tell more, and netd opens
    /// Docker's policy.
    fn blockers_of(&self, clients: &[Ipv4Network], probed: Option<Forwarded>) -> Vec<Blocker> {
        // An allow-list may have any one address of a range, but hardly both ends.
        let ends =
            |range: &Ipv4Network| if range.prefix() == 0 { [OUTSIDE; 2] } else { [range.network(), range.broadcast()] };
        let sources: Vec<_> = clients.iter().flat_map(ends).collect();
        let found = ask_netd(&sources, self.pods.broadcast(), "--tcp");
        let mut blockers: Vec<_> =
            found.into_iter().map(|found| Blocker { traffic: Traffic::ToPods, ..found.blocker }).collect();
        if blockers.is_empty() && !clients.is_empty() && probed.is_some_and(|probed| !probed.from_outside) {
            blockers.extend(Blocker::legacy(Traffic::ToPods));
        }
        blockers.retain(|blocker| !matches!(blocker.owner, Owner::Ufw | Owner::Docker));
        blockers
    }

    /// What keeps out the clients that the user has named.
    pub(super) fn dropped_clients(&self, probed: Option<Forwarded>) -> Vec<(Blocker, Line)> {
        let explain = |blocker: Blocker| {
            let text = format!("{} may drop packets from {} to Pods", blocker.name(), listed(self.clients));
            (blocker, Line::new(Grade::Warn, text))
        };
        self.blockers_of(self.clients, probed).into_iter().map(explain).collect()
    }

    /// Says who gets in.
    pub(super) fn describe_clients(&self, probed: Option<Forwarded>) -> String {
        // firewalld forwards every translated connection.
        let blockers = self.blockers_of(&[ANYONE], probed);
        if let Some(blocker) = blockers.iter().find(|blocker| blocker.owner != Owner::Firewalld) {
            return format!("{PUBLISHED} admit only the sources that {} accepts; {HOW_TO_ADD}", blocker.name());
        }
        let Some(ufw) = Ufw::of_this_machine() else {
            return format!("{PUBLISHED} admit anyone whom no firewall rule bans from the Pods");
        };
        let [allowed, denied] = [true, false].map(|allowed| ufw.routed_sources(self.pods, allowed));
        let except = if denied.is_empty() { String::new() } else { format!(", except {}", listed(&denied)) };
        match &allowed[..] {
            [] => format!("ufw admits no other machine to {PUBLISHED}; {HOW_TO_ADD}"),
            _ if allowed.contains(&ANYONE) => format!("ufw admits anyone to {PUBLISHED}{except}"),
            _ => format!("ufw admits only {} to {PUBLISHED}{except}; {HOW_TO_ADD}", listed(&allowed)),
        }
    }
}

fn listed(networks: &[Ipv4Network]) -> String {
    const MAX_NAMED: usize = 8;
    let mut names: Vec<String> = networks.iter().take(MAX_NAMED).map(ToString::to_string).collect();
    if networks.len() > MAX_NAMED {
        names.push(format!("{} more", networks.len() - MAX_NAMED));
    }
    names.join(", ")
}
