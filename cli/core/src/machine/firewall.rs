//! Finds the firewalls that drop a node's traffic, and the commands that admit it.
//!
//! A real packet decides whether the machine forwards. netd, which can read nftables, then names the chain, and evaluates
//! the rules for what other nodes send.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use ipnetwork::Ipv4Network;
use serde::Deserialize;
use trellis_model::tunnel::{Device, MODE_NAMESPACE};
use trellis_proto::client::Connection;
use trellis_proto::netd::MemberState;
use trellis_proto::node_config::{NodeConfig, Role};
use trellis_proto::patience::stretched;
use trellis_proto::ports::{AGENT, PEER};
use trellis_proto::tls::{ClientTls, Credentials};

use super::facts::{Grade, Line};
use super::forwarding::{self, OUTSIDE, ProbeError};
use super::ufw::{self, DNS_PORT, Ufw};
use super::{firewalld, ports, services};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output;
use crate::session::Session;

/// firewall-cmd's exit code for a policy that exists already.
const NAME_CONFLICT: i32 = 26;

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "lowercase")]
enum Owner {
    /// Only its drop policy, which netd opens unless a setting forbids it.
    Docker,
    Ufw,
    Firewalld,
    Legacy,
    #[serde(other)]
    Other,
}

/// An element of the output of `trellis-netd firewall`.
#[derive(Deserialize)]
struct Dropped {
    #[serde(flatten)]
    blocker: Blocker,
    source: Ipv4Addr,
    is_certain: bool,
}

#[derive(Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Blocker {
    /// `FAMILY TABLE CHAIN`
    chain: String,
    owner: Owner,
    /// The chain of the rule that drops; `None` if the policy does.
    rule_in: Option<String>,
    #[serde(skip)]
    is_input: bool,
}

/// The traffic that a node's firewall must admit.
#[derive(Debug)]
pub struct Firewall<'a> {
    roles: &'a [Role],
    pods: Ipv4Network,
    /// Without `peers`, it also stands for the other nodes, which are usually in its subnet.
    address: Ipv4Addr,
    has_netd: bool,
    peers: &'a [MemberState],
}

impl<'a> Firewall<'a> {
    /// `pods` is the cluster's Pod range, and `address` the node's own, if it is known.
    pub fn new(roles: &'a [Role], pods: Ipv4Network, address: Option<IpAddr>) -> Self {
        let pods = Ipv4Network::new(pods.network(), pods.prefix()).unwrap_or(pods);
        let address = if let Some(IpAddr::V4(address)) = address { address } else { OUTSIDE };
        Self { roles, pods, address, has_netd: false, peers: &[] }
    }

    /// With a running netd, Docker's drop policy counts as a failure, and so does a rule against one of `peers`.
    #[must_use]
    pub fn with_netd(self, has_netd: bool, peers: &'a [MemberState]) -> Self {
        Self { has_netd, peers, ..self }
    }

    /// Tests forwarding and the node's ports. The last problem lists the commands for all.
    pub fn check(&self) -> Vec<Line> {
        if !rustix::process::geteuid().is_root() {
            return vec![Line::new(Grade::Warn, "forwarding and the firewall were not tested: that needs root")];
        }
        let (mut lines, commands) = self.examine();
        if let Some(last) = lines.iter_mut().rfind(|line| line.grade != Grade::Ok).filter(|_| !commands.is_empty()) {
            last.text += "\n      Run these commands, or let `sudo trellis node check --open-firewall` run them:";
            last.text.extend(commands.iter().map(|command| format!("\n        sudo {command}")));
        }
        lines
    }

    /// Runs the commands that [`Self::check`] lists.
    pub fn open(&self) -> Result<(), CliError> {
        if !rustix::process::geteuid().is_root() {
            return Err(CliError::Usage("--open-firewall needs root; use sudo".into()));
        }
        let (_, commands) = self.examine();
        for command in &commands {
            eprintln!("Running: {command}");
            let script = format!("PATH=$PATH:/usr/sbin:/sbin; {command}");
            let ran =
                Command::new("sh").args(["-c", &script]).stdin(Stdio::null()).output().map_err(CliError::local)?;
            if !ran.status.success() && ran.status.code() != Some(NAME_CONFLICT) {
                let cause = output::escaped(String::from_utf8_lossy(&ran.stderr).trim());
                return Err(CliError::Local(format!("`{command}` failed ({}): {cause}", ran.status)));
            }
        }
        if commands.iter().any(|command| command.starts_with("nft") || command.starts_with("iptables")) {
            eprintln!("Warning: add these rules to your firewall's configuration, or a reload or reboot removes them");
        }
        Ok(())
    }

    fn examine(&self) -> (Vec<Line>, Vec<String>) {
        let (forwarding, mut blockers) = self.forwarding();
        let mut lines = vec![forwarding];
        for (blocker, line) in self.inbound() {
            lines.extend(blockers.insert(blocker).then_some(line));
        }
        let mut commands = firewalld::missing_bans().unwrap_or_default();
        if !commands.is_empty() {
            lines.push(Line::new(Grade::Warn, "sources that firewalld bans can reach Pods and node ports"));
        }
        for blocker in &blockers {
            if blocker.owner != Owner::Other || blocker.rule_in.is_none() {
                commands.extend(self.commands(blocker));
                continue;
            }
            let mut text = format!(
                "--open-firewall does not override the explicit rule in {}. These commands do, and also precede your other rules:",
                blocker.name()
            );
            text.extend(self.commands(blocker).iter().map(|command| format!("\n        sudo {command}")));
            lines.push(Line::new(Grade::Warn, text));
        }
        if commands.iter().any(|command| command.starts_with("firewall-cmd")) {
            commands.push("firewall-cmd --reload".to_owned());
        }
        let ufw = Ufw::of_this_machine();
        match ufw.as_ref().map(|ufw| ufw.missing(&self.needed(), self.pods)).as_deref() {
            None => {}
            Some([]) if blockers.iter().any(|blocker| blocker.owner == Owner::Ufw) => {
                lines.push(Line::new(Grade::Warn, "correct the rule for that source: `sudo ufw status numbered`"));
            }
            Some([]) => lines.push(Line::new(Grade::Ok, "ufw allows Pods, DNS, and some source on each port")),
            Some(missing) => {
                for ufw::Missing { traffic, command } in missing {
                    lines.push(Line::new(Grade::Warn, format!("ufw has no rule for {traffic}: run `{command}`")));
                }
                let tunnels =
                    Device::ALL.map(|tunnel| ports::Needed { port: tunnel.port(), udp: true, what: "a tunnel" });
                let needed = [&ports::needed(self.roles)[..], &tunnels].concat();
                commands.extend(ufw.into_iter().flat_map(|ufw| ufw.additions(&needed, self.pods)));
            }
        }
        let mut seen = BTreeSet::new();
        commands.retain(|command| seen.insert(command.clone()));
        (lines, commands)
    }

    fn forwarding(&self) -> (Line, BTreeSet<Blocker>) {
        // No Pod gets the last address of a node's range.
        let (pods, pod) = (self.pods, self.pods.broadcast());
        let only = |grade, text: String| (Line::new(grade, text), BTreeSet::new());
        let untested = match forwarding::probe(pod) {
            Ok(true) => return only(Grade::Ok, format!("forwards packets from and to {pods} on test interfaces")),
            Ok(false) => None,
            Err(error @ ProbeError::Veth(_)) => {
                return only(Grade::Fail, format!("{error}; it needs CAP_NET_ADMIN and the kernel's module veth"));
            }
            Err(error) => Some(error),
        };
        let found = [(pod, OUTSIDE), (OUTSIDE, pod)].map(|(from, to)| ask_netd(&[from], to, "--input=tcheck0"));
        let mut blockers: BTreeSet<_> = found.into_iter().flatten().map(|found| found.blocker).collect();
        let has_docker = blockers.iter().any(|blocker| blocker.owner == Owner::Docker);
        blockers.retain(|blocker| self.has_netd || blocker.owner != Owner::Docker);
        if untested.is_none() && blockers.is_empty() {
            if has_docker {
                return only(
                    Grade::Ok,
                    format!("Docker drops forwarded packets; netd will add rules that admit {pods}"),
                );
            }
            let legacy_tables = std::fs::read_to_string("/proc/net/ip_tables_names").unwrap_or_default();
            if legacy_tables.lines().any(|table| table == "filter") {
                let owner = if Ufw::of_this_machine().is_some() { Owner::Ufw } else { Owner::Legacy };
                blockers.insert(Blocker {
                    chain: "ip filter FORWARD".to_owned(),
                    owner,
                    rule_in: None,
                    is_input: false,
                });
            }
        }
        let names = blockers.iter().map(Blocker::name).collect::<Vec<_>>().join(" and ");
        let (grade, text) = match (untested, names.is_empty()) {
            (Some(why), true) => (Grade::Warn, format!("forwarding was not tested: {why}")),
            (Some(why), false) => (Grade::Warn, format!("forwarding was not tested: {why}; {names} may drop {pods}")),
            (None, false) => (Grade::Fail, format!("forwarding: packets from or to {pods} are dropped by {names}")),
            (None, true) => {
                let remedy = "find the firewall's rule with `sudo nft list ruleset`, and admit that range";
                (Grade::Fail, format!("forwarding: packets from or to {pods} are dropped; {remedy}"))
            }
        };
        (Line::new(grade, text), blockers)
    }

    fn needed(&self) -> Vec<ports::Needed> {
        let tunnel = active_tunnel().map(|tunnel| ports::Needed { port: tunnel.port(), udp: true, what: "the tunnel" });
        ports::needed(self.roles).into_iter().chain(tunnel).collect()
    }

    /// Evaluates the rules for connections that others open. Only a certain drop of a known peer's packet is a failure.
    fn inbound(&self) -> BTreeMap<Blocker, Line> {
        let (pod, mut lines) = (self.pods.broadcast(), BTreeMap::new());
        let mut evaluate = |peers: Vec<Ipv4Addr>, stand_in, to, flags: &str, what: &str| {
            let sources = if peers.is_empty() { &[stand_in] } else { &peers[..] };
            for Dropped { blocker, source, is_certain } in ask_netd(sources, to, flags) {
                let (name, blocker) = (blocker.name(), Blocker { is_input: to != pod, ..blocker });
                if is_certain && !peers.is_empty() {
                    lines.insert(
                        blocker,
                        Line::new(Grade::Fail, format!("{name} drops packets from {source} to {what}")),
                    );
                } else if !matches!(blocker.owner, Owner::Ufw | Owner::Docker) {
                    // ufw's own files tell more, and netd opens Docker's policy.
                    lines
                        .entry(blocker)
                        .or_insert(Line::new(Grade::Warn, format!("{name} may drop packets to {what}")));
                }
            }
        };
        let address = |text: &str| text.split([':', '/']).next()?.parse::<Ipv4Addr>().ok();
        let nodes = |only_members: bool| {
            let peers = self.peers.iter().filter(|peer| !only_members || !peer.api_addresses.is_empty());
            peers.filter_map(|peer| address(&peer.address)).collect::<Vec<_>>()
        };
        for ports::Needed { port, udp, what } in self.needed() {
            let flags = format!("--input-port={port} {}", if udp { "" } else { "--tcp" });
            // Not every peer uses the tunnel, so the probes decide.
            let is_tunnel = Device::ALL.map(Device::port).contains(&port);
            let peers = if is_tunnel { Vec::new() } else { nodes(matches!(port, AGENT | PEER)) };
            evaluate(peers, self.address, self.address, &flags, &format!("port {port} ({what})"));
        }
        evaluate(Vec::new(), pod, self.address, &format!("--input-port={DNS_PORT} --input=trl-probe"), "cluster DNS");
        evaluate(self.peers.iter().filter_map(|peer| address(&peer.pod_cidr)).collect(), pod, pod, "--tcp", "Pods");
        // Node ports send with the node's address. In a tunnel, its route does not tell the interface.
        if active_tunnel().is_none() {
            evaluate(nodes(false), self.address, pod, "--tcp", "Pods");
        }
        lines
    }

    fn ports(&self) -> impl Iterator<Item = (u16, &'static str)> {
        let own =
            ports::needed(self.roles).into_iter().map(|needed| (needed.port, if needed.udp { "udp" } else { "tcp" }));
        // A cluster setting can turn a tunnel on at any time.
        own.chain(Device::ALL.map(|tunnel| (tunnel.port(), "udp")))
    }

    fn commands(&self, blocker: &Blocker) -> Vec<String> {
        let pods = self.pods;
        match blocker.owner {
            // These come from its own files.
            Owner::Ufw => Vec::new(),
            Owner::Firewalld => {
                let ports: String =
                    self.ports().map(|(port, protocol)| format!(" --add-port={port}/{protocol}")).collect();
                let policy = "firewall-cmd --permanent --policy=trellis";
                vec![
                    format!("firewall-cmd --permanent{ports}"),
                    format!("firewall-cmd --permanent --zone=trusted --add-source={pods}"),
                    "firewall-cmd --permanent --new-policy=trellis".to_owned(),
                    format!("{policy} --add-ingress-zone=ANY"),
                    format!("{policy} --add-egress-zone=ANY"),
                    format!("{policy} --add-rich-rule='rule family=ipv4 destination address={pods} accept'"),
                ]
            }
            _ if blocker.is_input => {
                let to =
                    |(port, protocol)| (format!("{protocol} dport {port}"), format!("-p {protocol} --dport {port}"));
                let dns = ["udp", "tcp"].map(|protocol| to((DNS_PORT, protocol)));
                let dns =
                    dns.map(|(nft, iptables)| (format!("ip saddr {pods} {nft}"), format!("-s {pods} {iptables}")));
                self.ports().map(to).chain(dns).filter_map(|(nft, iptables)| blocker.accept(&nft, &iptables)).collect()
            }
            _ => {
                let accept = |end| blocker.accept(&format!("ip {end}addr {pods}"), &format!("-{end} {pods}"));
                ['s', 'd'].into_iter().filter_map(accept).collect()
            }
        }
    }
}

impl Blocker {
    fn name(&self) -> String {
        let owner = match self.owner {
            Owner::Docker => "Docker's",
            Owner::Ufw => "ufw's",
            Owner::Firewalld => "firewalld's",
            Owner::Legacy => "legacy iptables'",
            Owner::Other => "the firewall's",
        };
        format!("{owner} chain {:?}", self.chain)
    }

    /// The command that accepts a match, which is given in both syntaxes. `None` if a shell or nft would interpret the
    /// chain's name.
    fn accept(&self, nft: &str, iptables: &str) -> Option<String> {
        if !self.chain.chars().all(|c| c.is_ascii_alphanumeric() || " _-./".contains(c)) {
            return None;
        }
        let program = if self.owner == Owner::Legacy { "iptables-legacy" } else { "iptables" };
        // After the administrator's rules, so that those still apply, unless one of them is the obstacle.
        let (flag, verb) = if self.rule_in.is_some() { ("-I", "insert") } else { ("-A", "add") };
        match self.chain.split(' ').collect::<Vec<_>>()[..] {
            // iptables refuses a table with rules that it cannot parse.
            ["ip", table @ ("filter" | "mangle" | "security"), chain @ ("FORWARD" | "INPUT")] => {
                Some(format!("{program} -t {table} {flag} {chain} {iptables} -j ACCEPT"))
            }
            [_, _, _] => Some(format!("nft {verb} rule {} {nft} accept", self.chain)),
            _ => None,
        }
    }
}

fn active_tunnel() -> Option<Device> {
    Device::ALL.into_iter().find(|tunnel| Path::new("/proc/sys/net/ipv4/conf").join(tunnel.interface()).exists())
}

/// The chains that drop a new connection. Empty if netd's program is not installed.
fn ask_netd(sources: &[Ipv4Addr], destination: Ipv4Addr, flags: &str) -> Vec<Dropped> {
    let ask = || {
        let mut command = Command::new(services::program("trellis-netd")?);
        command.arg("firewall").args([destination].iter().chain(sources).map(Ipv4Addr::to_string));
        command.args(flags.split_whitespace());
        serde_json::from_slice(&command.output().ok()?.stdout).ok()
    };
    let mut all: Vec<Dropped> = ask().unwrap_or_default();
    // A disabled ufw leaves its empty chains behind.
    for found in all.iter_mut().filter(|found| found.blocker.owner == Owner::Ufw && Ufw::of_this_machine().is_none()) {
        found.blocker.owner = Owner::Other;
    }
    all
}

/// Asks the cluster of this node for its Pod range, with netd's certificate.
pub fn published_pod_range(config_dir: &Path, timeout: Duration) -> Option<Ipv4Network> {
    let endpoints = NodeConfig::load(config_dir).ok()?.api_endpoints();
    let tls = ClientTls::to_member(&Credentials::load(&config_dir.join("pki"), "netd").ok()?).ok()?;
    let ask = async || {
        let session = Session::with_connection(Connection::new(endpoints, tls));
        let get = session.get(Kind::NAMESPACE, "", MODE_NAMESPACE);
        let namespace = tokio::time::timeout(stretched(timeout), get).await.ok()?.ok()?;
        let ranges = namespace["metadata"]["annotations"]["trellis.dev/pod-cidrs"].as_str()?;
        ranges.split(',').find_map(|range| range.parse().ok())
    };
    super::block_on(ask).ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_name_never_becomes_code() {
        for chain in ["inet a;reboot b", "inet $(id) b", "inet a b drop", "inet a \x1b[2J"] {
            let blocker = Blocker { chain: chain.to_owned(), owner: Owner::Other, rule_in: None, is_input: false };
            assert_eq!(blocker.accept("", ""), None, "{chain}");
            assert!(!blocker.name().contains('\x1b'));
        }
    }
}
