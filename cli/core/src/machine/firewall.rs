//! Finds the firewalls that drop a node's traffic, and the commands that admit it.
//!
//! A real packet decides whether the machine forwards. netd, which can read nftables, then names the chain, and evaluates
//! the rules for what other nodes send. Only the cluster's own traffic is required; `clients` decides about the rest.
//!
//! Each family is examined by itself. IPv6 needs only forwarding, because the nodes' own ports, tunnels and DNS use IPv4.

mod clients;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use ipnetwork::{IpNetwork, Ipv4Network};
use serde::Deserialize;
use trellis_model::dual_stack::{self, IpFamily, Ranges};
use trellis_model::tunnel::{Device, MODE_NAMESPACE};
use trellis_proto::client::Connection;
use trellis_proto::netd::MemberState;
use trellis_proto::node_config::{NodeConfig, Role};
use trellis_proto::patience::stretched;
use trellis_proto::ports::{AGENT, PEER};
use trellis_proto::tls::{ClientTls, Credentials};

use self::clients::Admitted;
use super::facts::{Grade, Line};
use super::forwarding::{self, Forwarded, POD_INTERFACE, ProbeError, outside};
use super::networks::{Network, anyone};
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
    source: IpAddr,
    is_certain: bool,
    #[serde(default)]
    has_rules_outside_ufw: bool,
}

#[derive(Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Blocker {
    /// `FAMILY TABLE CHAIN`
    chain: String,
    owner: Owner,
    /// The chain of the rule that drops; `None` if the policy does.
    rule_in: Option<String>,
    /// The machine has no ban and no allow-list.
    #[serde(default)]
    treats_sources_alike: bool,
    #[serde(skip)]
    traffic: Traffic,
}

/// What a [`Blocker`] drops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Traffic {
    #[default]
    BetweenPods,
    /// From other nodes, or from the clients that the user has named.
    ToPods,
    ToNode,
}

/// What is wrong in one family or in both, and the commands that fix it.
struct Examination {
    lines: Vec<Line>,
    commands: Vec<String>,
}

/// The traffic that a node's firewall must admit.
#[derive(Clone, Debug)]
pub struct Firewall<'a> {
    roles: &'a [Role],
    /// In the family that is being examined.
    pods: IpNetwork,
    ipv4_pods: Ipv4Network,
    ipv6: Option<Ranges>,
    /// Without `peers`, it also stands for the other nodes, which are usually in its subnet.
    address: IpAddr,
    has_netd: bool,
    peers: &'a [MemberState],
    /// Of both families.
    clients: Vec<IpNetwork>,
}

impl<'a> Firewall<'a> {
    /// `pods` is the cluster's Pod range, and `address` the node's own, if it is known.
    pub fn new(roles: &'a [Role], pods: Ipv4Network, address: Option<IpAddr>) -> Self {
        let pods = Ipv4Network::new(pods.network(), pods.prefix()).unwrap_or(pods);
        let address = address.filter(IpAddr::is_ipv4).unwrap_or(outside(IpFamily::V4));
        Self {
            roles,
            pods: pods.into(),
            ipv4_pods: pods,
            ipv6: None,
            address,
            has_netd: false,
            peers: &[],
            clients: Vec::new(),
        }
    }

    /// With ranges, the rules for IPv6 are checked too.
    #[must_use]
    pub fn with_ipv6(self, ipv6: Option<Ranges>) -> Self {
        Self { ipv6, ..self }
    }

    /// With a running netd, Docker's drop policy counts as a failure, and so does a rule against one of `peers`.
    #[must_use]
    pub fn with_netd(self, has_netd: bool, peers: &'a [MemberState]) -> Self {
        Self { has_netd, peers, ..self }
    }

    /// Also requires that `clients` reach node ports, load balancers and host ports.
    #[must_use]
    pub fn publishing_to(self, clients: &[IpNetwork]) -> Self {
        Self { clients: clients.to_vec(), ..self }
    }

    fn family(&self) -> IpFamily {
        self.pods.family()
    }

    fn over_ipv6(&self) -> Option<Self> {
        Some(Self { pods: self.ipv6?.pods().into(), ..self.clone() })
    }

    /// The address, in the family that is being examined, of the Pod with this IPv4 address.
    fn pod_address(&self, ipv4: Ipv4Addr) -> IpAddr {
        match self.ipv6 {
            Some(ranges) if self.pods.is_ipv6() => ranges.pod_address(ipv4).into(),
            _ => ipv4.into(),
        }
    }

    /// Tests forwarding and the node's ports. The last problem lists the commands for all.
    pub fn check(&self) -> Vec<Line> {
        if !rustix::process::geteuid().is_root() {
            return vec![Line::new(Grade::Warn, "forwarding and the firewall were not tested: that needs root")];
        }
        let Examination { mut lines, commands } = self.examine();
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
        let commands = self.examine().commands;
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
        if commands.iter().any(|command| ["nft", "iptables", "ip6tables"].iter().any(|tool| command.starts_with(tool)))
        {
            eprintln!("Warning: add these rules to your firewall's configuration, or a reload or reboot removes them");
        }
        if !commands.is_empty() {
            eprintln!("Note: {}", self.admitted(self.probe().ok()).text);
            if let Some(ipv6) = self.over_ipv6() {
                eprintln!("Note: IPv6: {}", ipv6.admitted(ipv6.probe().ok()).text);
            }
        }
        Ok(())
    }

    fn examine(&self) -> Examination {
        let (mut all, ipv4_clients) = self.examine_family();
        all.lines.push(Line::new(Grade::Ok, ipv4_clients.text));
        if let Some(ipv6) = self.over_ipv6() {
            let (Examination { mut lines, commands }, clients) = ipv6.examine_family();
            if Ufw::of_this_machine().is_some() && Ufw::of_family(IpFamily::V6).is_none() {
                let text = "ufw drops all of it: set IPV6=yes in /etc/default/ufw, and run `sudo ufw reload`";
                lines = vec![Line::new(Grade::Fail, text)];
            } else {
                all.commands.extend(commands);
                let is_intended = self.clients.contains(&anyone(IpFamily::V6));
                lines.push(if clients.is_anyone && !ipv4_clients.is_anyone && !is_intended {
                    let remedy = format!("limit what the firewall forwards to {}", ipv6.pods);
                    Line::new(Grade::Warn, format!("{}, although IPv4 is limited; {remedy}", clients.text))
                } else {
                    Line::new(Grade::Ok, clients.text)
                });
            }
            all.lines.extend(lines.into_iter().map(|line| Line::new(line.grade, format!("IPv6: {}", line.text))));
        }
        if all.commands.iter().any(|command| command.starts_with("firewall-cmd")) {
            all.commands.push("firewall-cmd --reload".to_owned());
        }
        let mut seen = BTreeSet::new();
        all.commands.retain(|command| seen.insert(command.clone()));
        all
    }

    fn examine_family(&self) -> (Examination, Admitted) {
        let probed = self.probe();
        let (forwarding, mut blockers) = self.forwarding(probed.as_ref());
        let probed = probed.ok();
        let mut lines = vec![forwarding];
        lines.extend(self.egress(probed));
        for (blocker, line) in self.inbound().into_iter().chain(self.dropped_clients(probed)) {
            lines.extend(blockers.insert(blocker).then_some(line));
        }
        let mut commands = firewalld::missing_bans(self.family()).unwrap_or_default();
        if !commands.is_empty() {
            lines.push(Line::new(Grade::Warn, "sources that firewalld bans can reach Pods and node ports"));
        }
        for blocker in &blockers {
            let own_commands = self.commands(blocker);
            if blocker.owner != Owner::Other || blocker.rule_in.is_none() || own_commands.is_empty() {
                commands.extend(own_commands);
                continue;
            }
            let mut text = format!(
                "--open-firewall does not override the explicit rule in {}. These commands do, and also precede your other rules:",
                blocker.name()
            );
            text.extend(own_commands.iter().map(|command| format!("\n        sudo {command}")));
            lines.push(Line::new(Grade::Warn, text));
        }
        if let Some(ufw) = Ufw::of_family(self.family()) {
            let has_blocker = blockers.iter().any(|blocker| blocker.owner == Owner::Ufw);
            commands.extend(self.examine_ufw(ufw, has_blocker, &mut lines));
        }
        (Examination { lines, commands }, self.admitted(probed))
    }

    /// Returns the commands.
    fn examine_ufw(&self, ufw: Ufw, has_blocker: bool, lines: &mut Vec<Line>) -> Vec<String> {
        let sources = self.sources_for_ufw(&ufw);
        let mut commands = ufw.missing_bans(self.pods, &self.cluster_addresses(), &sources);
        if !commands.is_empty() {
            lines.push(Line::new(Grade::Warn, "ufw's bans do not cover Pods and node ports"));
        }
        match &ufw.missing_for(&self.needed(), self.pods, &sources)[..] {
            [] if has_blocker => {
                lines.push(Line::new(Grade::Warn, "correct the rule for that source: `sudo ufw status numbered`"));
            }
            [] if self.pods.is_ipv6() => lines.push(Line::new(Grade::Ok, "ufw allows Pods")),
            [] => lines.push(Line::new(Grade::Ok, "ufw allows Pods, DNS, and some source on each port")),
            missing => {
                for ufw::Missing { traffic, command } in missing {
                    lines.push(Line::new(Grade::Warn, format!("ufw has no rule for {traffic}: run `{command}`")));
                }
                commands.extend(ufw.additions(&self.needed_with(Device::ALL, "a tunnel"), self.pods, &sources));
            }
        }
        commands
    }

    fn unused_addresses(&self) -> [IpAddr; 2] {
        self.unused_addresses_beside(&super::ipv6::loopback_addresses())
    }

    /// No Pod gets the first or the last address of a node's /24. The last two nodes are the least likely to exist.
    ///
    /// netd forwards IPv6 only from or to the node's own range, so the first address is the one before its gateway.
    fn unused_addresses_beside(&self, on_loopback: &[Ipv6Addr]) -> [IpAddr; 2] {
        let last = self.ipv4_pods.broadcast();
        if let Some(gateway) = on_loopback.iter().find(|address| self.pods.contains(IpAddr::V6(**address))) {
            let own = Ipv6Addr::from_bits(gateway.to_bits().saturating_sub(1));
            return [own.into(), self.pod_address(last)];
        }
        let other = Ipv4Addr::from_bits(last.to_bits().saturating_sub(256));
        [last, other.max(self.ipv4_pods.network())].map(|address| self.pod_address(address))
    }

    fn unused_address(&self) -> IpAddr {
        self.unused_addresses()[0]
    }

    fn probe(&self) -> Result<Forwarded, ProbeError> {
        forwarding::probe(self.unused_addresses())
    }

    fn forwarding(&self, probed: Result<&Forwarded, &ProbeError>) -> (Line, BTreeSet<Blocker>) {
        let (pods, [pod, other_pod]) = (self.pods, self.unused_addresses());
        let only = |grade, text: String| (Line::new(grade, text), BTreeSet::new());
        let untested = match probed {
            Ok(Forwarded { between_pods: true, .. }) => {
                return only(Grade::Ok, format!("forwards packets within {pods} on test interfaces"));
            }
            Ok(_) => None,
            Err(error @ ProbeError::Veth(_)) => {
                return only(Grade::Fail, format!("{error}; it needs CAP_NET_ADMIN and the kernel's module veth"));
            }
            Err(error) => Some(error),
        };
        let found = ask_netd(&[pod], other_pod, &format!("--input={POD_INTERFACE}"));
        let mut blockers: BTreeSet<_> = found.into_iter().map(|found| found.blocker).collect();
        let has_docker = blockers.iter().any(|blocker| blocker.owner == Owner::Docker);
        blockers.retain(|blocker| self.has_netd || blocker.owner != Owner::Docker);
        if untested.is_none() && blockers.is_empty() {
            if has_docker {
                return only(
                    Grade::Ok,
                    format!("Docker drops forwarded packets; netd will add rules that admit {pods}"),
                );
            }
            blockers.extend(Blocker::legacy(self.family(), Traffic::BetweenPods));
        }
        let names = blockers.iter().map(Blocker::name).collect::<Vec<_>>().join(" and ");
        let (grade, text) = match (untested, names.is_empty()) {
            (Some(why), true) => (Grade::Warn, format!("forwarding was not tested: {why}")),
            (Some(why), false) => (Grade::Warn, format!("forwarding was not tested: {why}; {names} may drop {pods}")),
            (None, false) => (Grade::Fail, format!("forwarding: packets within {pods} are dropped by {names}")),
            (None, true) => {
                let remedy = "find the firewall's rule with `sudo nft list ruleset`, and admit that range";
                (Grade::Fail, format!("forwarding: packets within {pods} are dropped; {remedy}"))
            }
        };
        (Line::new(grade, text), blockers)
    }

    /// Limiting it is the administrator's decision, so there is no command for it.
    fn egress(&self, probed: Option<Forwarded>) -> Option<Line> {
        probed.filter(|probed| probed.between_pods && !probed.to_outside)?;
        let text = format!(
            "the firewall may drop connections from {} to other addresses; Pods need at least the nodes' addresses",
            self.pods
        );
        Some(Line::new(Grade::Warn, text))
    }

    fn needed(&self) -> Vec<ports::Needed> {
        self.needed_with(active_tunnel(), "the tunnel")
    }

    fn needed_with(&self, tunnels: impl IntoIterator<Item = Device>, what: &'static str) -> Vec<ports::Needed> {
        if self.pods.is_ipv6() {
            return Vec::new();
        }
        let tunnels = tunnels.into_iter().map(|tunnel| ports::Needed { port: tunnel.port(), udp: true, what });
        ports::needed(self.roles).into_iter().chain(tunnels).collect()
    }

    /// Evaluates the rules for connections that others open. Only a certain drop of a known peer's packet is a failure.
    fn inbound(&self) -> BTreeMap<Blocker, Line> {
        let (pod, mut lines) = (self.unused_address(), BTreeMap::new());
        let mut evaluate = |peers: Vec<IpAddr>, stand_in, traffic: Traffic, flags: &str, what: &str| {
            let to = if traffic == Traffic::ToNode { self.address } else { pod };
            let sources = if peers.is_empty() { &[stand_in] } else { &peers[..] };
            for Dropped { blocker, source, is_certain, .. } in ask_netd(sources, to, flags) {
                let (name, blocker) = (blocker.name(), Blocker { traffic, ..blocker });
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
        let remote_pods = self.peers.iter().filter_map(|peer| peer.pod_cidr.parse::<Ipv4Network>().ok());
        let remote_pods: Vec<IpAddr> = remote_pods.map(|range| self.pod_address(range.ip())).collect();
        if self.pods.is_ipv6() {
            evaluate(remote_pods, pod, Traffic::BetweenPods, "--tcp", "Pods");
            return lines;
        }
        let nodes = |only_members: bool| {
            let peers = self.peers.iter().filter(|peer| !only_members || !peer.api_addresses.is_empty());
            peers.filter_map(|peer| address(&peer.address)).collect::<Vec<_>>()
        };
        for ports::Needed { port, udp, what } in self.needed() {
            let flags = format!("--input-port={port} {}", if udp { "" } else { "--tcp" });
            // Not every peer uses the tunnel, so the probes decide.
            let is_tunnel = Device::ALL.map(Device::port).contains(&port);
            let peers = if is_tunnel { Vec::new() } else { nodes(matches!(port, AGENT | PEER)) };
            evaluate(peers, self.address, Traffic::ToNode, &flags, &format!("port {port} ({what})"));
        }
        evaluate(
            Vec::new(),
            pod,
            Traffic::ToNode,
            &format!("--input-port={DNS_PORT} --input=trl-probe"),
            "cluster DNS",
        );
        evaluate(remote_pods, pod, Traffic::BetweenPods, "--tcp", "Pods");
        // Node ports send with the node's address. In a tunnel, its route does not tell the interface.
        if active_tunnel().is_none() {
            evaluate(nodes(false), self.address, Traffic::ToPods, "--tcp", "Pods");
        }
        lines
    }

    fn ports(&self) -> impl Iterator<Item = (u16, &'static str)> {
        // A cluster setting can turn a tunnel on at any time.
        let all = self.needed_with(Device::ALL, "a tunnel");
        all.into_iter().map(|needed| (needed.port, if needed.udp { "udp" } else { "tcp" }))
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
                let mut commands =
                    Vec::from_iter((!ports.is_empty()).then(|| format!("firewall-cmd --permanent{ports}")));
                commands.extend([
                    format!("firewall-cmd --permanent --zone=trusted --add-source={pods}"),
                    "firewall-cmd --permanent --new-policy=trellis".to_owned(),
                    format!("{policy} --add-ingress-zone=ANY"),
                    format!("{policy} --add-egress-zone=ANY"),
                ]);
                let family = firewalld::family_name(self.family());
                for source in self.sources_for_firewalld() {
                    let from = if source.is_anyone() { String::new() } else { format!(" source address={source}") };
                    let rule = format!("rule family={family}{from} destination address={pods} accept");
                    commands.push(format!("{policy} --add-rich-rule='{rule}'"));
                }
                commands
            }
            _ if blocker.traffic == Traffic::ToNode => {
                let port =
                    |(port, protocol)| (format!("{protocol} dport {port}"), format!("-p {protocol} --dport {port}"));
                let mut sources = self.peer_addresses();
                if sources.is_empty() || blocker.treats_sources_alike {
                    sources = vec![anyone(self.family())];
                }
                let own = sources.iter().flat_map(|source| self.ports().map(move |own| (*source, port(own))));
                let dns = ["udp", "tcp"].map(|protocol| (pods, port((DNS_PORT, protocol))));
                own.chain(dns)
                    .filter_map(|(source, (nft, iptables))| blocker.accept_from(source, &nft, &iptables))
                    .collect()
            }
            _ => {
                let ip = nft_protocol(self.family());
                let mut commands = Vec::new();
                if blocker.traffic == Traffic::BetweenPods {
                    commands.extend(blocker.accept(&format!("{ip} saddr {pods}"), &format!("-s {pods}")));
                }
                for source in self.sources(blocker.treats_sources_alike, Vec::new()) {
                    commands.extend(blocker.accept_from(source, &format!("{ip} daddr {pods}"), &format!("-d {pods}")));
                }
                commands
            }
        }
    }
}

impl Blocker {
    /// The suspect when netd, which cannot read the rules of `iptables-legacy`, names no chain.
    fn legacy(family: IpFamily, traffic: Traffic) -> Option<Self> {
        let ip = nft_protocol(family);
        let tables = std::fs::read_to_string(format!("/proc/net/{ip}_tables_names")).ok()?;
        tables.lines().any(|table| table == "filter").then(|| Self {
            chain: format!("{ip} filter FORWARD"),
            owner: if Ufw::of_family(family).is_some() { Owner::Ufw } else { Owner::Legacy },
            rule_in: None,
            treats_sources_alike: false,
            traffic,
        })
    }

    fn accept_from(&self, source: IpNetwork, nft: &str, iptables: &str) -> Option<String> {
        if source.is_anyone() {
            return self.accept(nft, iptables);
        }
        let ip = nft_protocol(source.family());
        self.accept(&format!("{ip} saddr {source} {nft}"), &format!("-s {source} {iptables}"))
    }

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
        let suffix = if self.owner == Owner::Legacy { "-legacy" } else { "" };
        // After the administrator's rules, so that those still apply, unless one of them is the obstacle.
        let (flag, verb) = if self.rule_in.is_some() { ("-I", "insert") } else { ("-A", "add") };
        match self.chain.split(' ').collect::<Vec<_>>()[..] {
            // iptables refuses a table with rules that it cannot parse.
            [ip @ ("ip" | "ip6"), table @ ("filter" | "mangle" | "security"), chain @ ("FORWARD" | "INPUT")] => {
                Some(format!("{ip}tables{suffix} -t {table} {flag} {chain} {iptables} -j ACCEPT"))
            }
            [_, _, _] => Some(format!("nft {verb} rule {} {nft} accept", self.chain)),
            _ => None,
        }
    }
}

/// The name of a family in nft's syntax, and the start of `iptables` or `ip6tables`.
fn nft_protocol(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "ip",
        IpFamily::V6 => "ip6",
    }
}

/// The IPv4 address in `ADDRESS:PORT`.
fn address(text: &str) -> Option<IpAddr> {
    text.split(':').next()?.parse::<Ipv4Addr>().ok().map(IpAddr::V4)
}

fn active_tunnel() -> Option<Device> {
    Device::ALL.into_iter().find(|tunnel| Path::new("/proc/sys/net/ipv4/conf").join(tunnel.interface()).exists())
}

/// The chains that drop a new connection. Empty if netd's program is not installed.
fn ask_netd(sources: &[IpAddr], destination: IpAddr, flags: &str) -> Vec<Dropped> {
    let ask = || {
        let mut command = Command::new(services::program("trellis-netd")?);
        command.arg("firewall").args([destination].iter().chain(sources).map(IpAddr::to_string));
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

/// The ranges that a cluster publishes.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Published {
    /// `None` if the cluster did not answer.
    pub pods: Option<Ipv4Network>,
    /// Also `None` if the cluster has no IPv6.
    pub ipv6: Option<Ranges>,
}

/// Asks the cluster of this node for its ranges, with netd's certificate.
pub fn published_ranges(config_dir: &Path, timeout: Duration) -> Published {
    let namespace = mode_namespace(config_dir, timeout).unwrap_or_default();
    let annotation = |name: &str| namespace["metadata"]["annotations"][name].as_str().unwrap_or_default();
    Published {
        pods: annotation("trellis.dev/pod-cidrs").split(',').find_map(|range| range.parse().ok()),
        ipv6: annotation(dual_stack::ANNOTATION).parse().ok(),
    }
}

fn mode_namespace(config_dir: &Path, timeout: Duration) -> Option<serde_json::Value> {
    let endpoints = NodeConfig::load(config_dir).ok()?.api_endpoints();
    let tls = ClientTls::to_member(&Credentials::load(&config_dir.join("pki"), "netd").ok()?).ok()?;
    let ask = async || {
        let session = Session::with_connection(Connection::new(endpoints, tls));
        let get = session.get(Kind::NAMESPACE, "", MODE_NAMESPACE);
        tokio::time::timeout(stretched(timeout), get).await.ok()?.ok()
    };
    super::block_on(ask).ok()?
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn ipv6_is_opened_only_to_pods_and_to_the_named_clients() {
        let commands = |chain: &str, clients: &[&str]| {
            let clients: Vec<IpNetwork> = clients.iter().map(|range| range.parse().unwrap()).collect();
            let firewall = Firewall::new(&[Role::Worker], "10.244.0.0/16".parse().unwrap(), None);
            let firewall = firewall.with_ipv6("fd42::/96,fd43::/112".parse().ok()).publishing_to(&clients);
            let blocker = Blocker {
                chain: chain.to_owned(),
                owner: if chain.contains("firewalld") { Owner::Firewalld } else { Owner::Other },
                rule_in: None,
                treats_sources_alike: true,
                traffic: Traffic::BetweenPods,
            };
            firewall.over_ipv6().unwrap().commands(&blocker)
        };
        assert_eq!(commands("ip6 filter FORWARD", &[]), ["ip6tables -t filter -A FORWARD -s fd42::/96 -j ACCEPT"]);
        assert_eq!(
            commands("inet t c", &["192.0.2.0/24", "2001:db8::/48"]),
            [
                "nft add rule inet t c ip6 saddr fd42::/96 accept",
                "nft add rule inet t c ip6 saddr 2001:db8::/48 ip6 daddr fd42::/96 accept"
            ]
        );
        let firewalld = |clients| commands("inet firewalld filter_FORWARD", clients).join("\n");
        assert!(!firewalld(&[]).contains("--add-port") && !firewalld(&[]).contains("rich-rule"), "{}", firewalld(&[]));
        assert!(firewalld(&["::/0"]).ends_with("'rule family=ipv6 destination address=fd42::/96 accept'"));
    }

    #[test]
    fn a_chain_name_never_becomes_code() {
        for chain in ["inet a;reboot b", "inet $(id) b", "inet a b drop", "inet a \x1b[2J"] {
            let blocker = Blocker {
                chain: chain.to_owned(),
                owner: Owner::Other,
                rule_in: None,
                treats_sources_alike: false,
                traffic: Traffic::ToPods,
            };
            assert_eq!(blocker.accept("", ""), None, "{chain}");
            assert!(!blocker.name().contains('\x1b'));
        }
    }

    #[test]
    fn the_ipv6_probe_starts_in_the_nodes_own_range() {
        let ipv4 = Firewall::new(&[Role::Worker], "10.244.0.0/16".parse().unwrap(), None);
        let ipv4 = ipv4.with_ipv6("fd42::/96,fd43::/112".parse().ok());
        let ipv6 = ipv4.over_ipv6().unwrap();
        let on_loopback = [Ipv6Addr::LOCALHOST, "fd42::af4:301".parse().unwrap()];
        let chosen = |firewall: &Firewall<'_>, own| firewall.unused_addresses_beside(own).map(|ip| ip.to_string());
        assert_eq!(chosen(&ipv6, &on_loopback[..]), ["fd42::af4:300", "fd42::af4:ffff"]);
        assert_eq!(chosen(&ipv6, &on_loopback[..1]), ["fd42::af4:ffff", "fd42::af4:feff"]);
        assert_eq!(chosen(&ipv4, &on_loopback[..]), ["10.244.255.255", "10.244.254.255"]);
    }
}
