//! Decides which sources may reach the Pods, and with them the published ports.
//!
//! ufw's ordinary rules guard only the machine itself. A connection to a published port is forwarded, so a
//! `route allow` would bypass the bans and allow-lists among them.

use ipnetwork::IpNetwork;
use trellis_model::tunnel::Device;
use trellis_proto::ports::{AGENT, API, GOSSIP, PEER};

use super::{DNS_PORT, Flow, Rule, Ufw};
use crate::machine::networks::{Network, anyone};

const SSH: u16 = 22;

impl Rule {
    fn is_only_for(&self, is_listed: impl Fn(u16) -> bool) -> bool {
        self.ports.split(',').all(|port| port.parse::<u16>().is_ok_and(&is_listed))
    }

    /// Whether it refuses a port that could be a published one.
    fn is_ban(&self) -> bool {
        let tunnels = Device::ALL.map(Device::port);
        let is_unpublished =
            |port| matches!(port, SSH | API | PEER | AGENT | GOSSIP | DNS_PORT) || tunnels.contains(&port);
        !self.allows && !self.routed && !self.is_only_for(is_unpublished)
    }

    /// Whether it admits some sources, and so means to refuse the others.
    fn is_allow_list(&self, pods: IpNetwork) -> bool {
        let names_origin = !self.source.is_anyone() || self.has_interface;
        self.allows && names_origin && !self.source.is_subnet_of(pods) && !self.is_only_for(|port| port == SSH)
    }
}

impl Ufw {
    /// Whether all sources can be admitted without voiding a rule. `cluster` has the nodes' addresses.
    pub(in crate::machine) fn can_admit_anyone(&self, pods: IpNetwork, cluster: &[IpNetwork]) -> bool {
        let would_be_void = |rule: &Rule| rule.is_allow_list(pods) || (rule.is_ban() && !can_copy(rule, pods, cluster));
        !self.rules.iter().any(would_be_void)
    }

    /// The sources that may gossip are the nodes, also those that have yet to join.
    pub(in crate::machine) fn node_sources(&self, pods: IpNetwork) -> Vec<IpNetwork> {
        let gossip = Flow { port: Some((GOSSIP, "udp")), ..Flow::default() };
        let rules = self.rules.iter().filter(|rule| rule.is_allow_list(pods) && rule.matches(&gossip));
        rules.map(|rule| rule.source).filter(|source| !source.is_anyone()).collect()
    }

    /// The commands that extend bans to the Pods, for the banned sources that get there now or as one of `sources`.
    pub(in crate::machine) fn missing_bans(
        &self,
        pods: IpNetwork,
        cluster: &[IpNetwork],
        sources: &[IpNetwork],
    ) -> Vec<String> {
        let mut commands = Vec::new();
        for ban in self.rules.iter().filter(|rule| rule.is_ban() && can_copy(rule, pods, cluster)) {
            let flow = Flow::forwarded(ban.source, pods);
            let gets_in = match self.rules.iter().find(|rule| rule.matches(&flow)) {
                Some(rule) => rule.allows,
                None => self.accepts_routed || sources.iter().any(|source| source.overlaps(ban.source)),
            };
            if gets_in {
                commands.push(format!("ufw route prepend deny from {} to {pods}", ban.source));
            }
        }
        commands
    }

    /// The sources that the rules for forwarding to the Pods admit, or else those that they refuse.
    pub(in crate::machine) fn routed_sources(&self, pods: IpNetwork, allowed: bool) -> Vec<IpNetwork> {
        let to_pods = self.rules.iter().filter(|rule| rule.routed && rule.destination.overlaps(pods));
        let sources = to_pods.filter(|rule| rule.allows == allowed).map(|rule| rule.source);
        let default = (allowed && self.accepts_routed).then(|| anyone(pods.family()));
        sources.filter(|source| !source.is_subnet_of(pods)).chain(default).collect()
    }
}

/// A copy bans its source from all Pods, because the published port is no longer known after translation.
fn can_copy(ban: &Rule, pods: IpNetwork, cluster: &[IpNetwork]) -> bool {
    cluster.iter().chain([&pods]).all(|own| !own.overlaps(ban.source))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const BAN: &str = "deny any any 0.0.0.0/0 any 203.0.113.9 in";
    const OPEN: &str = "route:allow any any 10.244.0.0/16 any 0.0.0.0/0 in";

    fn ufw(rules: &[&str]) -> Ufw {
        let rules: String = rules.iter().map(|rule| format!("### tuple ### {rule}\n")).collect();
        Ufw::parse("ENABLED=yes", &rules).unwrap()
    }

    fn network(text: &str) -> IpNetwork {
        text.parse().unwrap()
    }

    #[test]
    fn anyone_is_admitted_only_if_that_voids_no_rule() {
        for (rule, expected) in [
            ("allow tcp 80 0.0.0.0/0 any 0.0.0.0/0 in", true),
            ("allow tcp 22 0.0.0.0/0 any 198.51.100.0/24 in", true),
            ("allow any 553 0.0.0.0/0 any 10.244.0.0/16 in", true),
            ("deny udp 51820 0.0.0.0/0 any 0.0.0.0/0 in", true),
            (BAN, true),
            ("allow tcp 30080 0.0.0.0/0 any 198.51.100.0/24 in", false),
            ("allow any any 0.0.0.0/0 any 0.0.0.0/0 in_wg0", false),
            ("route:allow any any 0.0.0.0/0 any 192.0.2.0/24 in", false),
            ("deny tcp 30080 0.0.0.0/0 any 0.0.0.0/0 in", false),
            ("deny any any 0.0.0.0/0 any 192.0.2.0/24 in", false),
        ] {
            let can = ufw(&[rule]).can_admit_anyone(network("10.244.0.0/16"), &[network("192.0.2.1")]);
            assert_eq!(can, expected, "{rule}");
        }
    }

    #[test]
    fn an_ipv6_ban_is_copied_to_the_ipv6_range() {
        let banning = ufw(&["deny any any ::/0 any 2001:db8:9::/48 in"]);
        let commands = |sources: &[_]| banning.missing_bans(network("fd42::/96"), &[], sources);
        assert_eq!(commands(&[network("::/0")]), ["ufw route prepend deny from 2001:db8:9::/48 to fd42::/96"]);
        assert!(commands(&[]).is_empty());
    }

    #[test]
    fn a_ban_is_copied_once_and_only_where_it_would_be_bypassed() {
        let commands = |rules: &[&str], sources: &[_]| ufw(rules).missing_bans(network("10.244.0.0/16"), &[], sources);
        let copy = ["ufw route prepend deny from 203.0.113.9/32 to 10.244.0.0/16"];
        assert_eq!(commands(&[BAN], &[network("0.0.0.0/0")]), copy);
        assert_eq!(commands(&[OPEN, BAN], &[]), copy);
        assert!(commands(&[BAN], &[network("192.0.2.0/24")]).is_empty());
        assert!(
            commands(&["route:deny any any 10.244.0.0/16 any 203.0.113.9 in", BAN, OPEN], &[network("0.0.0.0/0")])
                .is_empty()
        );
    }
}
