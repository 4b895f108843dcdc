//! Exempts Pod traffic from Docker's and Tailscale's defaults, and keeps forwarding on. Deliberate rules are only named,
//! by [`obstacles`].

pub(crate) mod obstacles;

use crate::kernel::family::{Address, Network};
use crate::kernel::routing::RULE_PRIORITY;
use crate::kernel::rtnl::Rtnl;
use crate::kernel::table::foreign::{Firewall, ForeignChain};
use crate::kernel::table::{Expr, Family, Field};
use crate::kernel::{KernelError, sysctl};
use crate::state::inputs::Inputs;
use crate::state::interfaces::{Host, is_own_link};
use crate::state::node_events::NodeEvents;
use crate::subsystems::{Change, Subsystem};

const COMMENT_PREFIX: &str = "trellis-netd: ";
const TAILSCALE_TABLE: u32 = 52;

/// The state of this subsystem.
pub(crate) struct Adjuster<A: Address> {
    /// Another program may have changed nftables.
    verify: bool,
    /// Docker's policy drops the forwarded packets that have no Pod address.
    pub(crate) forwards_only_pods: bool,
    firewall: Firewall<A>,
    /// The ranges of the last successful pass over the firewall.
    exempted: Vec<A::Network>,
    events: NodeEvents,
}

impl<A: Address> Subsystem for Adjuster<A> {
    fn on_change(&mut self, change: Change) {
        self.verify |= change == Change::Nftables;
    }
}

impl<A: Address> Adjuster<A> {
    pub(crate) fn open(events: NodeEvents) -> Result<Self, KernelError> {
        Ok(Self { verify: true, forwards_only_pods: false, firewall: Firewall::open()?, exempted: Vec::new(), events })
    }

    /// Must run after the policy table is written. A failure is reported, and tried again at the next resync.
    pub(crate) fn sync(&mut self, inputs: &Inputs<'_>, host: &Host, rtnl: &mut Rtnl) {
        let Some(features) = inputs.cluster.features().filter(|_| inputs.ipam.is_some()) else { return };
        let ranges = if features.adjust_host_network { &pod_network::<A>(inputs)[..] } else { &[] };
        let mut changes = vec![sync_routing_rules::<A>(rtnl, ranges)];
        // IPv6 has no setting for each interface.
        if !A::IS_IPV6 {
            let underlay = host.underlay.map(|(index, _)| index).filter(|_| features.adjust_host_network);
            changes.push(repair_forwarding(rtnl, host, underlay));
        }
        if self.verify || self.exempted != ranges {
            let change = self.firewall.chains().and_then(|chains| {
                self.forwards_only_pods = chains.iter().any(|chain| has_dockers_policy(chain, &chains));
                sync_firewall(&mut self.firewall, &chains, ranges)
            });
            (self.verify, self.exempted) = (change.is_err(), ranges.to_vec());
            changes.push(change);
        }
        for change in changes.into_iter().filter_map(Result::transpose) {
            match change {
                Ok(message) => self.events.normal("HostNetworkAdjusted", message),
                Err(error) => self.events.warning("HostNetworkNotAdjusted", format!("Cannot {error}")),
            }
        }
    }
}

/// The ranges of all Pods in the cluster.
fn pod_network<A: Address>(inputs: &Inputs<'_>) -> Vec<A::Network> {
    let ipv4 = inputs.cluster.pod_network().iter().filter_map(|range| A::Network::from_network((*range).into()));
    ipv4.chain(inputs.stack::<A>().and_then(|stack| stack.mapping.all_pods())).collect()
}

pub(crate) fn withdraw<A: Address>(rtnl: &mut Rtnl) -> Result<(), KernelError> {
    sync_routing_rules::<A>(rtnl, &[])?;
    let mut firewall = Firewall::<A>::open()?;
    let chains = firewall.chains()?;
    sync_firewall(&mut firewall, &chains, &[]).map(drop)
}

/// Describes what was changed, if anything.
type Adjustment = Result<Option<String>, KernelError>;

fn listed(ranges: &[impl Network]) -> String {
    ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn is_iptables(chain: &ForeignChain) -> bool {
    chain.family != Family::Inet && chain.table == "filter"
}

fn has_iptables_chain(chains: &[ForeignChain], prefix: &str) -> bool {
    chains.iter().any(|chain| is_iptables(chain) && chain.name.starts_with(prefix))
}

/// `ufw disable` deletes the chains of the user's rules, and leaves the top-level ones behind.
fn has_ufw(chains: &[ForeignChain]) -> bool {
    let has = |prefix| has_iptables_chain(chains, prefix);
    let is_disabled = has("ufw-track-forward") || has("ufw6-track-forward");
    has("ufw-user-") || has("ufw6-user-") || (has("ufw") && !is_disabled)
}

fn has_dockers_policy(chain: &ForeignChain, all: &[ForeignChain]) -> bool {
    let drops = is_iptables(chain) && chain.name == "FORWARD" && chain.drops_by_default;
    drops && has_iptables_chain(all, "DOCKER") && !has_ufw(all)
}

/// The rules stay last, so that explicit ones win. They match only addresses: what iptables cannot parse breaks Docker.
fn sync_firewall<A: Address>(firewall: &mut Firewall<A>, chains: &[ForeignChain], ranges: &[A::Network]) -> Adjustment {
    let Some(forward) = chains.iter().find(|chain| is_iptables(chain) && chain.name == "FORWARD") else {
        return Ok(None);
    };
    let mut wanted = Vec::new();
    for range in ranges.iter().filter(|_| has_dockers_policy(forward, chains)) {
        for (direction, field) in [("from", Field::Source), ("to", Field::Destination)] {
            wanted.push((format!("{COMMENT_PREFIX}{direction} Pods {range}"), Expr::In(field, *range)));
        }
    }
    let rules = firewall.rules(forward)?;
    let ours: Vec<_> =
        rules.iter().filter(|rule| rule.comment().is_some_and(|text| text.starts_with(COMMENT_PREFIX))).collect();
    let last = rules[rules.len() - ours.len()..].iter().map(|rule| rule.comment());
    if last.eq(wanted.iter().map(|(comment, _)| Some(comment.as_str()))) {
        return Ok(None);
    }
    firewall.replace(&forward.name, &ours, &wanted)?;
    let program = if A::IS_IPV6 { "ip6tables" } else { "iptables" };
    Ok(Some(if wanted.is_empty() {
        format!("Removed the rules for Pod traffic from the {program} chain FORWARD")
    } else {
        format!(
            "Docker's policy drops Pod traffic: appended rules to the {program} chain FORWARD that accept {}",
            listed(ranges)
        )
    }))
}

/// A rule that matched the source would let Pods bypass the VPN.
fn sync_routing_rules<A: Address>(rtnl: &mut Rtnl, ranges: &[A::Network]) -> Adjustment {
    let rules = rtnl.rules::<A>()?;
    let wanted = if rules.iter().any(|rule| rule.table == TAILSCALE_TABLE) { ranges } else { &[] };
    let ours: Vec<_> = rules.iter().filter(|rule| rule.is_ours).filter_map(|rule| rule.destination).collect();
    if ours == wanted {
        return Ok(None);
    }
    ours.into_iter().try_for_each(|range| rtnl.delete_rule(range))?;
    wanted.iter().try_for_each(|range| rtnl.add_rule(*range))?;
    Ok(Some(if wanted.is_empty() {
        format!("Removed the routing rule {RULE_PRIORITY} for Pod traffic")
    } else {
        format!(
            "Tailscale's routes come first: added the routing rule {RULE_PRIORITY}, to {} lookup main",
            listed(wanted)
        )
    }))
}

fn repair_forwarding(rtnl: &mut Rtnl, host: &Host, underlay: Option<u32>) -> Adjustment {
    let mut repaired = Vec::new();
    for index in rtnl.not_forwarding()? {
        let Some(link) = host.links.iter().find(|link| link.index == index) else { continue };
        if underlay == Some(index) || is_own_link(&link.name) {
            sysctl::set(&format!("ipv4/conf/{}/forwarding", link.name), "1")?;
            repaired.push(link.name.as_str());
        }
    }
    Ok((!repaired.is_empty()).then(|| format!("Turned forwarding on again for {}", repaired.join(", "))))
}
