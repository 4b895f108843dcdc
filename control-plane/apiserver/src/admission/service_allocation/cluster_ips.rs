//! Chooses and checks a cluster IP of either family.
//!
//! Addresses come from the cluster's own range, and then from the ServiceCIDRs. An IPAddress that a user has created
//! reserves its address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnetwork::{IpNetwork, Ipv4Network};
use trellis_model::dual_stack::IpFamily;
use trellis_model::k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use trellis_model::service::{self, is_allocator_record};
use trellis_store::Store;

use super::{holder_of_ip, pick};
use crate::admission::{stored, stored_in};
use crate::cluster_config::ClusterConfig;
use crate::dual_stack;
use crate::error::ApiError;

/// The IPv4 range before the cluster's configuration is stored.
const DEFAULT_RANGE: &str = "10.96.0.0/16";
/// Only the start of a wider IPv6 range is allocated from, because netd needs a route and a rule for each /112 in use.
const AUTOMATIC_PREFIX: u8 = 112;
/// Services whose IPv4 address is at a fixed offset in the range.
const WELL_KNOWN: [(ServiceName<'static>, u128); 2] = [
    (ServiceName { namespace: "default", name: "kubernetes" }, 1),
    (ServiceName { namespace: "kube-system", name: "kube-dns" }, 10),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServiceName<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
}

impl ServiceName<'_> {
    /// Whether it is the Service of the API or of DNS.
    pub(crate) fn is_well_known(self) -> bool {
        WELL_KNOWN.iter().any(|(known, _)| *known == self)
    }
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// The inverse of [`number`].
fn address(family: IpFamily, number: u128) -> IpAddr {
    match (family, u32::try_from(number)) {
        (IpFamily::V4, Ok(bits)) => Ipv4Addr::from_bits(bits).into(),
        _ => Ipv6Addr::from_bits(number).into(),
    }
}

/// The addresses of the range without the network address, and in IPv4 the broadcast address.
fn usable(range: IpNetwork) -> RangeInclusive<u128> {
    let last = number(range.broadcast()).saturating_sub(u128::from(range.is_ipv4()));
    number(range.network()).saturating_add(1)..=last
}

/// The part of a range from which a Service gets an address that it has not asked for.
fn automatic(range: IpNetwork) -> IpNetwork {
    match range {
        IpNetwork::V6(wide) if wide.prefix() < AUTOMATIC_PREFIX => {
            IpNetwork::new(range.network(), AUTOMATIC_PREFIX).unwrap_or(range)
        }
        _ => range,
    }
}

fn own_range(store: &Store, family: IpFamily) -> Result<IpNetwork, ApiError> {
    if family == IpFamily::V6 {
        let missing = || ApiError::Precondition("IPv6 is not configured on this cluster".to_owned());
        return dual_stack::ranges(store).map(|ranges| ranges.services().into()).ok_or_else(missing);
    }
    let text = ClusterConfig::read(store).map_or_else(|| DEFAULT_RANGE.to_owned(), |config| config.service_cidr);
    let range = text.parse::<Ipv4Network>().map(IpNetwork::V4);
    range.map_err(|_| ApiError::Precondition(format!("the cluster's Service range {text} is not an IPv4 network")))
}

/// The other ranges of the same family, from the ServiceCIDRs that are not being deleted.
fn further_ranges(store: &Store, own: IpNetwork) -> Result<Vec<IpNetwork>, ApiError> {
    let mut ranges = Vec::new();
    for (_, object) in stored_in::<ServiceCIDR>(store, "")? {
        if object.metadata.deletion_timestamp.is_none() {
            ranges.extend(service::ranges(&object).filter(|range| range.is_ipv4() == own.is_ipv4() && *range != own));
        }
    }
    Ok(ranges)
}

/// The addresses of the cluster's own range that are kept for a Service.
fn well_known(own: IpNetwork) -> impl Iterator<Item = (ServiceName<'static>, u128)> {
    let services = if own.is_ipv4() { &WELL_KNOWN[..] } else { &[] };
    services.iter().map(move |(service, offset)| (*service, number(own.network()) + offset))
}

fn is_reserved(store: &Store, ip: IpAddr) -> bool {
    let found = stored::<IPAddress>(store, "", &ip.to_string());
    found.ok().flatten().is_some_and(|address| !is_allocator_record(&address.metadata))
}

pub(super) fn allocate(store: &Store, service: ServiceName<'_>, family: IpFamily) -> Result<IpAddr, ApiError> {
    let range = own_range(store, family)?;
    let fixed = well_known(range).find(|(known, _)| *known == service).map(|(_, number)| number);
    let is_free = |number: u128| {
        let ip = address(family, number);
        well_known(range).all(|(_, kept)| kept != number)
            && holder_of_ip(store, ip).is_none()
            && !is_reserved(store, ip)
    };
    let pick_in = |range| pick(usable(automatic(range)), is_free);
    let mut found = fixed.filter(|number| usable(range).contains(number)).or_else(|| pick_in(range));
    if found.is_none() {
        found = further_ranges(store, range)?.into_iter().find_map(pick_in);
    }
    let full = || {
        let range = automatic(range);
        ApiError::Precondition(format!("cannot allocate a cluster IP: the range {range} is full; add a ServiceCIDR"))
    };
    found.map(|number| address(family, number)).ok_or_else(full)
}

/// Why the Service cannot have the address that it asks for. The cluster must have its family.
pub(super) fn problem(store: &Store, service: ServiceName<'_>, ip: IpAddr) -> Result<Option<String>, ApiError> {
    let range = own_range(store, IpFamily::of(ip))?;
    let ranges = [vec![range], further_ranges(store, range)?].concat();
    if !ranges.iter().any(|range| usable(*range).contains(&number(ip))) {
        let valid = ranges.iter().map(IpNetwork::to_string).collect::<Vec<_>>().join(", ");
        return Ok(Some(format!(
            "the provided IP ({ip}) is not in the valid range. The range of valid IPs is {valid}"
        )));
    }
    if is_reserved(store, ip) {
        return Ok(Some(format!("provided IP is reserved by the IPAddress {ip}")));
    }
    if let Some(holder) = holder_of_ip(store, ip) {
        return Ok(Some(format!("provided IP is already allocated to Service {holder}")));
    }
    let other = well_known(range).find(|(known, kept)| *kept == number(ip) && *known != service);
    Ok(other.map(|(other, _)| format!("provided IP is reserved for Service {}/{}", other.namespace, other.name)))
}
