//! Reuses freed addresses early, when the node has no others.
//!
//! An address rests so that no node takes its next Pod for the previous one. That cannot happen once every node, not only
//! every live one, has confirmed that neither its rules nor its tracked connections mention the address. A confirmation
//! changes nothing on the node that gives it, so a replayed question is harmless.

use std::net::{Ipv4Addr, Ipv6Addr};

use tokio::sync::oneshot;

use super::Pods;
use crate::kernel::KernelError;
use crate::kernel::conntrack::Conntrack;
use crate::kernel::family::Mapping;
use crate::state::inputs::Inputs;
use crate::state::ipam::Freed;
use crate::state::stack::Family;

/// So many fit into one datagram.
const MAX_ADDRESSES: usize = 64;

/// A step of reusing addresses early.
#[derive(Debug)]
#[non_exhaustive]
pub enum ReuseEvent {
    /// This node has run out of addresses. The sender is dropped if none can be reused.
    Propose(oneshot::Sender<Proposal>),
    /// Another node asks which of these addresses this one has forgotten.
    Confirm(Freed, oneshot::Sender<Freed>),
    /// Every other node has forgotten these addresses.
    Reclaim(Freed),
}

/// The addresses that this node has forgotten, and the nodes that must confirm the same.
#[derive(Debug)]
pub struct Proposal {
    pub(crate) freed: Freed,
    pub(crate) nodes: Vec<Ipv4Addr>,
}

impl Pods {
    /// `min_applied` is the revision that every live node has applied, and `applied` this node's own.
    pub(crate) fn propose_reuse(
        &self,
        inputs: &Inputs<'_>,
        min_applied: u64,
        applied: u64,
        conntrack: &mut Conntrack,
    ) -> Option<Proposal> {
        // Otherwise the list of nodes may be incomplete.
        let ipam = inputs.ipam.filter(|_| inputs.api_is_fresh)?;
        let others = inputs.cluster.nodes.iter().filter(|(name, _)| **name != inputs.config.node_name);
        let nodes = others.map(|(_, node)| node.address).collect::<Option<Vec<_>>>()?;
        let candidates = ipam.reclaimable(self.started.elapsed(), min_applied.min(applied));
        let mut freed = forgotten(candidates, inputs, applied, conntrack);
        freed.addresses = freed.addresses.into_iter().take(MAX_ADDRESSES).collect();
        (!freed.addresses.is_empty()).then_some(Proposal { freed, nodes })
    }

    pub(crate) fn reclaim(&mut self, freed: &Freed) {
        if let Some(ipam) = &mut self.ipam {
            ipam.reclaim(freed);
        }
    }
}

/// Those of the addresses that no Pod, endpoint or open connection on this node refers to.
pub(crate) fn forgotten(mut freed: Freed, inputs: &Inputs<'_>, applied: u64, conntrack: &mut Conntrack) -> Freed {
    let nothing = Freed { revision: freed.revision, ..Freed::default() };
    if freed.addresses.is_empty() || !inputs.synced || applied < freed.revision {
        return nothing;
    }
    let Ok(mut used) = in_use(Mapping::of(Ipv4Addr::UNSPECIFIED), inputs, conntrack) else { return nothing };
    if let Some(stack) = inputs.stack::<Ipv6Addr>() {
        let Ok(ipv6) = in_use(stack.mapping, inputs, conntrack) else { return nothing };
        used.extend(ipv6);
    }
    let pods = inputs.cluster.shown_addresses().map(|(_, address)| address);
    for address in used.into_iter().chain(pods) {
        freed.addresses.remove(&address);
    }
    freed
}

/// The IPv4 addresses of the Pods that are an endpoint, or have an open connection, in one family.
fn in_use<A: Family>(
    mapping: Mapping<A>,
    inputs: &Inputs<'_>,
    conntrack: &mut Conntrack,
) -> Result<Vec<Ipv4Addr>, KernelError> {
    let connections = conntrack.list_of::<A>()?;
    let open = connections.iter().filter(|tracked| !tracked.is_closed());
    let connected = open.flat_map(|tracked| [tracked.connection.source, tracked.connection.destination]);

    let slices = inputs.cluster.services.keys().flat_map(|key| A::catalog(inputs.cluster).slices(key));
    let endpoints = slices.flat_map(|slice| &slice.endpoints).map(|endpoint| endpoint.address);
    Ok(connected.chain(endpoints).filter_map(|address| mapping.ipv4(address)).collect())
}
