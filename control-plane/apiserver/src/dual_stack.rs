//! Turns IPv6 on. The setting `ipv6` is written once, and then holds the cluster's ranges for good.

use std::net::Ipv6Addr;

use ipnetwork::{IpNetwork, Ipv6Network};
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::dual_stack::{Ranges, Requested};
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_model::k8s_openapi::api::networking::v1::ServiceCIDR;
use trellis_model::service;
use trellis_model::settings::IPV6;
use trellis_store::{Op, Store};

use crate::error::ApiError;
use crate::settings;
use crate::stored::stored_in;

/// Nodes that a refusal names.
const MAX_NAMED: usize = 20;
/// Where a node's agent lists the machine's IPv6 networks, separated by commas.
const NETWORKS_ANNOTATION: &str = "trellis.dev/ipv6-networks";

/// The cluster's IPv6 ranges in this member's replica.
pub(crate) fn ranges(store: &Store) -> Option<Ranges> {
    settings::text(store, IPV6.name)?.parse().ok()
}

/// The operation that gives the setting `ipv6` this value, or `None` if it is in effect already. The operation fails
/// if another request has set it first.
///
/// # Errors
/// [`ApiError::Precondition`] if IPv6 is on with other ranges or a node lacks the capability, and
/// [`ApiError::BadRequest`] if the value is invalid or the ranges are in use.
pub fn change(store: &Store, value: Option<&str>) -> Result<Option<Op>, ApiError> {
    let requested = (IPV6.parse)(value.unwrap_or(IPV6.default)).map_err(ApiError::BadRequest)?;
    let wanted = match (ranges(store), requested) {
        (None, Requested::Auto) => Ranges::unique_local(rand::random()),
        (None, Requested::Ranges(wanted)) => wanted,
        (None, _) | (Some(_), Requested::Auto) => return Ok(None),
        (Some(current), Requested::Ranges(wanted)) if wanted == current => return Ok(None),
        (Some(current), _) => {
            return Err(ApiError::Precondition(format!(
                "ipv6 is {current}, and cannot be changed or turned off: Pods and Services may have addresses in \
                 these ranges"
            )));
        }
    };
    let nodes = nodes(store)?;
    check_capability(&nodes)?;
    check_node_networks(&nodes, wanted)?;
    check_service_cidrs(store, &nodes, wanted)?;
    Ok(Some(enable(wanted)))
}

pub(crate) fn enable(ranges: Ranges) -> Op {
    settings::set_once(IPV6.name, ranges.to_string())
}

fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

fn check_capability(nodes: &[Node]) -> Result<(), ApiError> {
    let lacking = nodes.iter().filter(|node| !Capabilities::of_node(node).contains(Capability::Ipv6));
    let names: Vec<&str> = lacking.map(name).collect();
    if names.is_empty() {
        return Ok(());
    }
    let mut listed = names[..names.len().min(MAX_NAMED)].join(", ");
    if names.len() > MAX_NAMED {
        listed += &format!(" and {} more", names.len() - MAX_NAMED);
    }
    Err(ApiError::Precondition(format!(
        "cannot turn IPv6 on, because these nodes lack the capability IPv6: {listed}; upgrade and start their agent \
         and netd, or delete the Nodes that no longer exist"
    )))
}

/// Names a node's address or network that the range overlaps.
pub(crate) fn overlap_with_nodes(nodes: &[Node], range: Ipv6Network) -> Option<String> {
    for node in nodes {
        let listed = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let mut addresses = listed.filter_map(|entry| entry.address.parse::<Ipv6Addr>().ok());
        if let Some(address) = addresses.find(|address| range.contains(*address)) {
            return Some(format!("contains {address}, the address of node {}", name(node)));
        }
        let published = node.metadata.annotations.as_ref().and_then(|all| all.get(NETWORKS_ANNOTATION));
        let entries = published.into_iter().flat_map(|text| text.split(','));
        let mut networks = entries.filter_map(|text| text.parse::<Ipv6Network>().ok());
        if let Some(network) = networks.find(|network| network.overlaps(range)) {
            return Some(format!("overlaps {network}, a network of node {}", name(node)));
        }
    }
    None
}

pub(crate) fn nodes(store: &Store) -> Result<Vec<Node>, ApiError> {
    Ok(stored_in(store, "")?.into_iter().map(|(_, node)| node).collect())
}

fn check_node_networks(nodes: &[Node], wanted: Ranges) -> Result<(), ApiError> {
    for range in [wanted.pods(), wanted.services()] {
        if let Some(why) = overlap_with_nodes(nodes, range) {
            return Err(ApiError::BadRequest(format!("{range} {why}; choose another range, or use ipv6=auto")));
        }
    }
    Ok(())
}

/// The IPv6 ranges of ServiceCIDRs had no effect so far, so they were not checked.
fn check_service_cidrs(store: &Store, nodes: &[Node], wanted: Ranges) -> Result<(), ApiError> {
    for (_, object) in stored_in::<ServiceCIDR>(store, "")? {
        for range in service::ranges(&object) {
            let IpNetwork::V6(range) = range else { continue };
            let invalid = Ranges::new(wanted.pods(), range).err().map(|why| why.to_string());
            if let Some(why) = invalid.or_else(|| overlap_with_nodes(nodes, range)) {
                let name = object.metadata.name.as_deref().unwrap_or_default();
                return Err(ApiError::BadRequest(format!("cannot turn IPv6 on with the ServiceCIDR {name}: {why}")));
            }
        }
    }
    Ok(())
}
