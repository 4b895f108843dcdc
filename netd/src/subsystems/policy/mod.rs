//! Network policy: what the model says about each Pod of this node, as an nftables table.
//!
//! [`Ruleset::build`] turns compiled policies into sets, chains and two verdict maps;
//! [`plan`](mod@plan) says how to get from what the kernel has to that. Both are pure. The decision itself
//! (which policy selects whom) is `trellis_model::policy`.
//!
//! ```text
//! table inet trellis {
//!   set local   { ipv4_addr }                     every Pod address of this node
//!   map ingress { ipv4_addr : jump in-<hash> }    isolated Pods only
//!   map egress  { ipv4_addr : jump out-<hash> }
//!   chain forward { type filter hook forward;
//!     replies and related pass
//!     a TCP packet without SYN that belongs to no connection is reset  (conntrack would adopt it)
//!     what conntrack calls invalid is dropped
//!     a Pod's connection to itself through a Service passes
//!     ip saddr vmap @egress; ip daddr vmap @ingress
//!   }
//!   chain prerouting { type filter hook prerouting; ip daddr <cluster DNS> ip saddr vmap @egress }
//!   chain in-<hash>  { who may: return; …; drop }
//! }
//! ```
//! Sets of peers and chains are named by a hash of their content and never change: Pods with the
//! same policy share a chain, and an update is new chains, a change of map elements, and the
//! removal of what nobody refers to, in one transaction.
//!
//! Traffic between a Pod and its own node passes the input and output hooks, where nothing is
//! dropped: a node always reaches its Pods (probes), as in Kubernetes. That an address is not
//! forged is seen to by strict reverse-path filtering on each Pod's interface. The kernel takes the
//! larger of that setting and `conf/all/rp_filter`, which is 2, loose, on some machines (Ubuntu); an
//! interface that has no address itself, as these, is filtered strictly even so.
//!
//! A dual-stack node has the same table in the `ip6` family. There, the `ipv6` subsystem checks the sources.
//!
//! `recording` adds the rules that count flows.
//!
//! After a restart the kernel may know more than netd's file: [`plan_keeping`] leaves it the policy
//! of the Pods it is told to keep.

mod gateways;
mod plan;
pub(crate) mod recording;
mod sync;
mod table;

pub(crate) use gateways::Gateways;
pub use plan::{ActualTable, SetContent, Step, after, plan};
pub(crate) use plan::{plan_keeping, rebuild};
pub use recording::{Outcome, Record};
pub(crate) use sync::Enforcer;
pub(crate) use table::open_twin;
pub use table::{open_table, read_table};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;

use trellis_model::policy::{Allow, Peers, PodPolicy, PortRange, Protocol, Rules};

use crate::kernel::conntrack::Connection;
use crate::kernel::family::{Address, derive_default};
use crate::kernel::table::{AddressRanges, short_hash};
use crate::subsystems::services::HAIRPIN_MARK;

/// The table's name.
pub(crate) const TABLE: &str = "trellis";
/// The set of this node's Pod addresses.
pub(crate) const LOCAL: &str = "local";
/// The chain at the forward hook.
pub const FORWARD: &str = "forward";
/// The chain that applies egress policy to DNS queries, before DNAT sends them to the node's server.
pub const PREROUTING: &str = "prerouting";

/// Seen from the Pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Direction {
    /// To the Pod.
    Ingress,
    /// From the Pod.
    Egress,
}

impl Direction {
    /// Both, in the order in which a packet meets them.
    pub(crate) const BOTH: [Direction; 2] = [Direction::Egress, Direction::Ingress];

    /// The verdict map of this direction.
    pub fn map(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }

    /// The field in which the Pod itself stands.
    fn own(self) -> &'static str {
        match self {
            Self::Ingress => "daddr",
            Self::Egress => "saddr",
        }
    }

    fn peer(self) -> &'static str {
        match self {
            Self::Ingress => "saddr",
            Self::Egress => "daddr",
        }
    }
}

/// One rule. Its text is nft's for IPv4, and is the dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule<A: Address = Ipv4Addr> {
    /// Replies and what belongs to a connection pass.
    Established,
    /// A TCP packet that neither opens a connection nor belongs to one is reset.
    ResetStray(Direction),
    /// What conntrack cannot make sense of is dropped.
    DropInvalid(Direction),
    /// A Pod always reaches itself, also through a Service. The Service table marks those packets.
    Hairpin,
    /// Packets to the cluster DNS address go to the sender's egress chain.
    DispatchDns(A),
    /// To the Pod's own chain, if it is isolated.
    Dispatch(Direction),
    /// This may pass; the packet goes on behind the dispatch.
    Allow {
        /// Which end the peer is.
        direction: Direction,
        /// A set of addresses; None: anybody.
        peers: Option<String>,
        /// None: every port of every protocol.
        ports: Option<PortRange>,
    },
    /// Everything else may not.
    Deny,
    /// Counts the packet, and never decides about it.
    Record(Record),
}

impl<A: Address> fmt::Display for Rule<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Established => f.write_str("ct state established,related accept"),
            Self::ResetStray(d) => {
                write!(f, "ip {} @{LOCAL} tcp flags & syn == 0 ct state new reject with tcp reset", d.own())
            }
            Self::DropInvalid(d) => write!(f, "ip {} @{LOCAL} ct state invalid drop", d.own()),
            Self::Hairpin => write!(f, "meta mark & {HAIRPIN_MARK:#x} != 0 accept"),
            Self::DispatchDns(address) => write!(f, "ip daddr {address} {}", Self::Dispatch(Direction::Egress)),
            Self::Dispatch(d) => write!(f, "ip {} vmap @{}", d.own(), d.map()),
            Self::Allow { direction, peers, ports } => {
                if let Some(set) = peers {
                    write!(f, "ip {} @{set} ", direction.peer())?;
                }
                if let Some(range) = ports {
                    write!(f, "{} dport {}-{} ", protocol_name(range.protocol), range.first, range.last)?;
                }
                f.write_str("return")
            }
            Self::Deny => f.write_str("drop"),
            Self::Record(record) => write!(f, "{record}"),
        }
    }
}

impl<A: Address> Rule<A> {
    /// A short name of the rule's content, kept in the kernel beside it.
    pub(crate) fn tag(&self) -> String {
        crate::kernel::table::tag(&table::expressions(self))
    }
}

/// Everything that should be in the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ruleset<A: Address = Ipv4Addr> {
    /// This node's Pod addresses.
    pub local: BTreeSet<A>,
    /// Sets of peers by name.
    pub sets: BTreeMap<String, AddressRanges<A>>,
    /// Chains by name, the base chain included.
    pub chains: BTreeMap<String, Vec<Rule<A>>>,
    /// Verdict maps by name: Pod address to chain.
    pub maps: BTreeMap<String, BTreeMap<A, String>>,
    /// It has the sets and rules that count flows.
    pub is_recording: bool,
}

derive_default!(Ruleset { local, sets, chains, maps, is_recording });

impl<A: Address> Ruleset<A> {
    /// The table for these Pods, each with its compiled policy.
    pub fn build<'p>(pods: impl IntoIterator<Item = (A, &'p PodPolicy)>) -> Self {
        let mut ruleset = Self::default();
        let mut forward = vec![Rule::Established];
        forward.extend(Direction::BOTH.map(Rule::ResetStray));
        forward.extend(Direction::BOTH.map(Rule::DropInvalid));
        forward.push(Rule::Hairpin);
        forward.extend(Direction::BOTH.map(Rule::Dispatch));
        ruleset.chains.insert(FORWARD.into(), forward);
        for direction in Direction::BOTH {
            ruleset.maps.insert(direction.map().into(), BTreeMap::new());
        }
        for (address, policy) in pods {
            ruleset.local.insert(address);
            ruleset.isolate(address, Direction::Ingress, &policy.ingress);
            ruleset.isolate(address, Direction::Egress, &policy.egress);
        }
        ruleset
    }

    /// With all Pods of this node, those that nothing is known of as well.
    pub(crate) fn with_local(mut self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.local.extend(addresses);
        self
    }

    /// Adds egress filtering for the node's DNS server, if the cluster has a DNS address.
    pub(crate) fn with_dns(mut self, address: Option<A>) -> Self {
        self.chains.extend(address.map(|address| (PREROUTING.into(), vec![Rule::DispatchDns(address)])));
        self
    }

    fn isolate(&mut self, address: A, direction: Direction, rules: &Rules) {
        if !rules.isolated {
            return;
        }
        let mut chain = Vec::new();
        for allow in &rules.allow {
            self.allow(direction, allow, &mut chain);
        }
        chain.push(Rule::Deny);
        let text: String = chain.iter().map(|rule| format!("{rule}\n")).collect();
        let prefix = if direction == Direction::Ingress { "in" } else { "out" };
        let name = format!("{prefix}-{}", short_hash(&text));
        if self.is_recording {
            recording::count_denied(&mut chain);
        }
        self.chains.insert(name.clone(), chain);
        self.maps.entry(direction.map().into()).or_default().insert(address, name);
    }

    fn allow(&mut self, direction: Direction, allow: &Allow, chain: &mut Vec<Rule<A>>) {
        let peers = match &allow.peers {
            Peers::Any => None,
            Peers::Set { addresses, blocks } => {
                let ranges = AddressRanges::new(addresses, blocks);
                if ranges.is_empty() {
                    return;
                }
                let name = format!("peers-{}", short_hash(&ranges.to_string()));
                self.sets.insert(name.clone(), ranges);
                Some(name)
            }
        };
        if allow.ports.is_empty() {
            chain.push(Rule::Allow { direction, peers, ports: None });
            return;
        }
        for range in &allow.ports {
            chain.push(Rule::Allow { direction, peers: peers.clone(), ports: Some(*range) });
        }
    }
}

/// May this connection go on? The same decision as the table's, for connections that began
/// before it; `nodes` are the own node's addresses, which reach every Pod here.
pub(crate) fn permits<A: Address>(
    connection: &Connection<A>,
    policies: &BTreeMap<A, PodPolicy>,
    nodes: &BTreeSet<A>,
) -> bool {
    let is_hairpin = connection.source == connection.destination;
    if is_hairpin || nodes.contains(&connection.source) || nodes.contains(&connection.destination) {
        return true;
    }
    let egress = policies
        .get(&connection.source)
        .is_none_or(|policy| passes(&policy.egress, connection.destination, connection));
    let ingress = policies
        .get(&connection.destination)
        .is_none_or(|policy| passes(&policy.ingress, connection.source, connection));
    egress && ingress
}

fn passes<A: Address>(rules: &Rules, peer: A, connection: &Connection<A>) -> bool {
    match Protocol::ALL.into_iter().find(|protocol| protocol.number() == connection.protocol) {
        Some(protocol) => rules.allows(peer.into(), protocol, connection.port),
        // ICMP and the like have no ports: only rules without ports speak of them.
        None => {
            !rules.isolated
                || rules.allow.iter().any(|allow| allow.ports.is_empty() && allow.peers.contains(peer.into()))
        }
    }
}

fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => "sctp",
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
