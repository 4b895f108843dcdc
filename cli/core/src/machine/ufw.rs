//! Finds the rules that a node needs and an active ufw lacks, from ufw's files. Only root can read them.

mod sources;

use std::fs;

use ipnetwork::{IpNetwork, Ipv4Network};
use trellis_model::dual_stack::IpFamily;

use super::networks::Network;
use super::ports::Needed;

/// netd's DNS server, to which the cluster's DNS address is redirected.
pub(crate) const DNS_PORT: u16 = trellis_proto::ports::DNS_SERVER;

/// One of the user's rules.
#[derive(Debug)]
struct Rule {
    allows: bool,
    routed: bool,
    protocol: String,
    ports: String,
    destination: IpNetwork,
    source: IpNetwork,
    has_interface: bool,
}

/// Traffic that must pass. `None` stands for addresses that are not known here, which any rule may mean.
#[derive(Clone, Copy, Default)]
struct Flow {
    routed: bool,
    port: Option<(u16, &'static str)>,
    destination: Option<IpNetwork>,
    source: Option<IpNetwork>,
}

impl Flow {
    fn forwarded(source: IpNetwork, pods: IpNetwork) -> Self {
        Self { routed: true, port: None, destination: Some(pods), source: Some(source) }
    }
}

/// A rule to add.
#[derive(Debug, PartialEq, Eq)]
pub struct Missing {
    /// The traffic that is dropped without it.
    pub traffic: &'static str,
    /// The `ufw` command that adds it.
    pub command: String,
}

/// The default policies and rules of an active ufw, for one family.
#[derive(Debug)]
pub(crate) struct Ufw {
    accepts_incoming: bool,
    accepts_routed: bool,
    rules: Vec<Rule>,
}

impl Ufw {
    /// `None` if ufw is off, or its rules cannot be read.
    pub fn of_this_machine() -> Option<Self> {
        Self::of_family(IpFamily::V4)
    }

    /// Also `None` for IPv6 with `IPV6=no`. ufw then drops all of it, and accepts no rule for it.
    pub(super) fn of_family(family: IpFamily) -> Option<Self> {
        let read = |path| fs::read_to_string(path).ok();
        let settings = read("/etc/ufw/ufw.conf")? + "\n" + &read("/etc/default/ufw")?;
        let rules = match family {
            IpFamily::V4 => read("/etc/ufw/user.rules")?,
            IpFamily::V6 if has_setting(&settings, "IPV6", "yes") => read("/etc/ufw/user6.rules")?,
            IpFamily::V6 => return None,
        };
        Self::parse(&settings, &rules)
    }

    fn parse(settings: &str, rules: &str) -> Option<Self> {
        let is = |name, wanted| has_setting(settings, name, wanted);
        is("ENABLED", "yes").then(|| Self {
            accepts_incoming: is("DEFAULT_INPUT_POLICY", "ACCEPT"),
            accepts_routed: is("DEFAULT_FORWARD_POLICY", "ACCEPT"),
            rules: rules.lines().filter_map(Rule::parse).collect(),
        })
    }

    /// `pods` is the Pod CIDR, which `sources` must reach.
    pub(super) fn missing_for(&self, ports: &[Needed], pods: IpNetwork, sources: &[IpNetwork]) -> Vec<Missing> {
        let mut missing = Vec::new();
        let mut require = |flows: &[Flow], traffic, rule: String| {
            if !flows.iter().all(|flow| self.passes(flow)) {
                missing.push(Missing { traffic, command: format!("sudo ufw {rule}") });
            }
        };
        for Needed { port, udp, what } in ports {
            let protocol = if *udp { "udp" } else { "tcp" };
            require(
                &[Flow { port: Some((*port, protocol)), ..Flow::default() }],
                what,
                format!("allow {port}/{protocol}"),
            );
        }
        let from_pods = Flow { source: Some(pods), ..Flow::default() };
        // The DNS server has no IPv6 address.
        if let IpNetwork::V4(pods) = pods {
            let dns = ["udp", "tcp"].map(|protocol| Flow { port: Some((DNS_PORT, protocol)), ..from_pods });
            require(&dns, "cluster DNS", dns_rule(pods));
        }
        // A rule for Pods that names a destination limits their egress on purpose.
        let has_rule = self.rules.iter().any(|rule| rule.routed && rule.allows && rule.source == pods);
        let egress = Flow { routed: true, destination: has_rule.then_some(pods), ..from_pods };
        require(&[egress], "traffic from Pods", format!("route allow from {pods}"));
        for &source in sources {
            let from = if source.is_anyone() { String::new() } else { format!(" from {source}") };
            require(&[Flow::forwarded(source, pods)], "traffic to Pods", format!("route allow{from} to {pods}"));
        }
        missing
    }

    /// The commands, without sudo, for what only a default policy drops. ufw would turn an equal `deny` rule into `allow`.
    pub(super) fn additions(self, ports: &[Needed], pods: IpNetwork, sources: &[IpNetwork]) -> Vec<String> {
        let mut missing = self.missing_for(ports, pods, sources);
        let denied = Self { accepts_incoming: true, accepts_routed: true, ..self }.missing_for(ports, pods, sources);
        missing.retain(|rule| !denied.contains(rule));
        missing.iter().map(|rule| rule.command.trim_start_matches("sudo ").to_owned()).collect()
    }

    /// The first rule that matches decides.
    fn passes(&self, flow: &Flow) -> bool {
        let default = if flow.routed { self.accepts_routed } else { self.accepts_incoming };
        self.rules.iter().find(|rule| rule.matches(flow)).map_or(default, |rule| rule.allows)
    }
}

fn has_setting(settings: &str, name: &str, wanted: &str) -> bool {
    let mut pairs = settings.lines().filter_map(|line| line.split_once('='));
    pairs.any(|(key, value)| key == name && value.trim().trim_matches('"').eq_ignore_ascii_case(wanted))
}

/// The arguments of `ufw` that let Pods reach the DNS server.
pub(crate) fn dns_rule(pods: Ipv4Network) -> String {
    format!("allow from {pods} to any port {DNS_PORT}")
}

impl Rule {
    /// ufw records each rule as `### tuple ### [route:]ACTION PROTOCOL PORTS DESTINATION PORTS SOURCE ... DIRECTION`.
    fn parse(line: &str) -> Option<Self> {
        let words = line.strip_prefix("### tuple ### ")?.split_whitespace();
        let words: Vec<&str> = words.filter(|word| !word.starts_with("comment=")).collect();
        let [action, protocol, ports, destination, _, source, .., direction] = words[..] else { return None };
        let (routed, action) = action.strip_prefix("route:").map_or((false, action), |action| (true, action));
        (routed || direction.starts_with("in")).then_some(Self {
            allows: action.starts_with("allow") || action.starts_with("limit"),
            routed,
            protocol: protocol.to_owned(),
            ports: ports.to_owned(),
            destination: destination.parse().ok()?,
            source: source.parse().ok()?,
            has_interface: direction.contains("in_"),
        })
    }

    fn matches(&self, flow: &Flow) -> bool {
        let covers = |range: IpNetwork, addresses: Option<IpNetwork>| match addresses {
            Some(addresses) => addresses.is_subnet_of(range),
            None if range.network().is_unspecified() => true,
            // The other end of routed traffic is anywhere. That of incoming traffic is a node, whose address a rule
            // that allows it may well name.
            None => self.allows && !flow.routed,
        };
        let has_port = match flow.port {
            Some((port, protocol)) => ["any", protocol].contains(&self.protocol.as_str()) && self.has_port(port),
            None => self.protocol == "any" && self.ports == "any",
        };
        self.routed == flow.routed
            && has_port
            && covers(self.source, flow.source)
            && covers(self.destination, flow.destination)
    }

    fn has_port(&self, port: u16) -> bool {
        let contains = |range: &str| {
            let (first, last) = range.split_once(':').unwrap_or((range, range));
            first.parse().is_ok_and(|first: u16| first <= port) && last.parse().is_ok_and(|last: u16| port <= last)
        };
        self.ports == "any" || self.ports.split(',').any(contains)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_proto::node_config::Role;

    use super::*;

    const COMPLETE: [&str; 5] = [
        "allow tcp 2380,6443,10000:10250 0.0.0.0/0 any 192.168.56.0/24 in",
        "allow udp 4789,7946 0.0.0.0/0 any 0.0.0.0/0 in_eth1 comment=6e6f646573",
        "allow any 553 0.0.0.0/0 any 10.244.0.0/16 in",
        "route:allow any any 0.0.0.0/0 any 10.244.0.0/16 in",
        "route:allow any any 10.244.0.0/16 any 0.0.0.0/0 in",
    ];

    fn missing(settings: &str, rules: &[&str]) -> Vec<String> {
        let rules: Vec<String> = rules.iter().map(|rule| format!("### tuple ### {rule}\n")).collect();
        let ufw = Ufw::parse(&format!("ENABLED=yes\n{settings}"), &rules.concat()).unwrap();
        let ports = super::super::ports::needed(&[Role::Worker]);
        ufw.missing_for(&ports, "10.244.0.0/16".parse().unwrap(), &[crate::machine::networks::anyone(IpFamily::V4)])
            .into_iter()
            .map(|missing| missing.command)
            .collect()
    }

    #[test]
    fn each_missing_rule_is_named() {
        assert!(missing("", &COMPLETE).is_empty());
        let commands = [
            "allow 10250/tcp",
            "allow 7946/udp",
            "allow from 10.244.0.0/16 to any port 553",
            "route allow from 10.244.0.0/16",
            "route allow to 10.244.0.0/16",
        ];
        for (index, command) in commands.iter().enumerate() {
            let mut rules = COMPLETE.to_vec();
            rules.remove(index);
            assert_eq!(missing("", &rules), [format!("sudo ufw {command}")]);
        }
    }

    #[test]
    fn ipv6_needs_only_forwarding_and_only_for_the_named_sources() {
        let [pods, client] = ["fd42::/96", "2001:db8:5::/48"].map(|range| range.parse().unwrap());
        let additions =
            |rules: &str, sources: &[_]| Ufw::parse("ENABLED=yes", rules).unwrap().additions(&[], pods, sources);
        assert_eq!(additions("", &[]), ["ufw route allow from fd42::/96"]);
        let from_pods = "### tuple ### route:allow any any ::/0 any fd42::/96 in";
        assert_eq!(additions(from_pods, &[]), [""; 0]);
        assert_eq!(additions(from_pods, &[client]), ["ufw route allow from 2001:db8:5::/48 to fd42::/96"]);
    }

    #[test]
    fn order_protocol_direction_and_defaults_count() {
        let with = |first: &[&str]| missing("", &[first, &COMPLETE[..2], &COMPLETE[3..]].concat()).len();
        assert_eq!(with(&["allow any any 0.0.0.0/0 any 10.0.0.0/8 in"]), 0);
        assert_eq!(with(&["allow udp 553 0.0.0.0/0 any 10.244.0.0/16 in"]), 1);
        assert_eq!(with(&["allow any 553 0.0.0.0/0 any 0.0.0.0/0 out"]), 1);
        assert_eq!(with(&["deny any 553 0.0.0.0/0 any 0.0.0.0/0 in", COMPLETE[2]]), 1);
        assert!(missing("DEFAULT_INPUT_POLICY=\"ACCEPT\"\nDEFAULT_FORWARD_POLICY=\"ACCEPT\"", &[]).is_empty());
        assert!(Ufw::parse("ENABLED=no", "").is_none());
    }
}
