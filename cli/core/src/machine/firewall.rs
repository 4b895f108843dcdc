//! Finds the firewalls that drop a node's traffic, and the commands that admit it.
//!
//! A real packet decides whether the machine forwards. netd, which can read nftables, then names the chain.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use ipnetwork::Ipv4Network;
use serde::Deserialize;
use trellis_model::tunnel::{Device, MODE_NAMESPACE};
use trellis_proto::client::Connection;
use trellis_proto::node_config::{NodeConfig, Role};
use trellis_proto::patience::stretched;
use trellis_proto::tls::{ClientTls, Credentials};

use super::facts::{Grade, Line};
use super::forwarding::{self, OUTSIDE, ProbeError};
use super::ufw::{self, DNS_PORT, Ufw};
use super::{ports, services};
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
    /// Also stands for the other nodes, which are usually in its subnet.
    address: Ipv4Addr,
    has_netd: bool,
}

impl<'a> Firewall<'a> {
    /// `pods` is the cluster's Pod range, and `address` the node's own, if it is known.
    pub fn new(roles: &'a [Role], pods: Ipv4Network, address: Option<IpAddr>) -> Self {
        let pods = Ipv4Network::new(pods.network(), pods.prefix()).unwrap_or(pods);
        let address = if let Some(IpAddr::V4(address)) = address { address } else { OUTSIDE };
        Self { roles, pods, address, has_netd: false }
    }

    /// With a running netd, Docker's drop policy counts as a failure.
    #[must_use]
    pub fn with_netd(self, has_netd: bool) -> Self {
        Self { has_netd, ..self }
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
        // Only warnings, because a rule that cannot be evaluated here may allow the traffic.
        for blocker in self.input_blockers() {
            lines.push(Line::new(Grade::Warn, format!("{} may drop the node's ports or cluster DNS", blocker.name())));
            blockers.insert(blocker);
        }
        let mut commands = Vec::new();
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
        let ufw = Ufw::of_this_machine();
        match ufw.as_ref().map(|ufw| ufw.missing(&ports::needed(self.roles), self.pods)).as_deref() {
            None => {}
            Some([]) => lines.push(Line::new(Grade::Ok, "ufw allows the node's ports, Pod traffic and DNS")),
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
            Ok(true) => return only(Grade::Ok, format!("forwards packets from and to {pods}")),
            Ok(false) => None,
            Err(error @ ProbeError::Veth(_)) => {
                return only(Grade::Fail, format!("{error}; it needs CAP_NET_ADMIN and the kernel's module veth"));
            }
            Err(error) => Some(error),
        };
        let mut blockers = ask_netd(pod, OUTSIDE, &[]);
        blockers.extend(ask_netd(OUTSIDE, pod, &[]));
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

    /// Without ufw's, whose own files tell more.
    fn input_blockers(&self) -> BTreeSet<Blocker> {
        let from_nodes = ports::needed(self.roles).into_iter().map(|needed| (self.address, needed.port, needed.udp));
        let mut blockers = BTreeSet::new();
        for (source, port, is_udp) in from_nodes.chain([(self.pods.broadcast(), DNS_PORT, true)]) {
            let port = port.to_string();
            let flags: &[&str] = if is_udp { &["--input-port", &port] } else { &["--input-port", &port, "--tcp"] };
            let found = ask_netd(source, self.address, flags).into_iter().filter(|found| found.owner != Owner::Ufw);
            blockers.extend(found.map(|blocker| Blocker { is_input: true, ..blocker }));
        }
        blockers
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
                    "firewall-cmd --reload".to_owned(),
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

/// The chains that drop a new connection. Empty if netd's program is not installed.
fn ask_netd(source: Ipv4Addr, destination: Ipv4Addr, flags: &[&str]) -> BTreeSet<Blocker> {
    let ask = || {
        let mut command = Command::new(services::program("trellis-netd")?);
        command.args(["firewall", &source.to_string(), &destination.to_string()]).args(flags);
        serde_json::from_slice(&command.output().ok()?.stdout).ok()
    };
    let mut blockers: Vec<Blocker> = ask().unwrap_or_default();
    // A disabled ufw leaves its empty chains behind.
    for blocker in blockers.iter_mut().filter(|found| found.owner == Owner::Ufw && Ufw::of_this_machine().is_none()) {
        blocker.owner = Owner::Other;
    }
    blockers.into_iter().collect()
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
