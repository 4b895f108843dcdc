//! Rules for addresses and ports, most of which Services, Endpoints and EndpointSlices share.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::common::{name_or_empty, valid_name};
use super::{complain, one_of};
use crate::field::{FieldError, Path};
use crate::names;

/// Parses an IP address, or reports why it is not one.
pub(crate) fn ip(text: &str, path: &Path, out: &mut Vec<FieldError>) -> Option<IpAddr> {
    let parsed = text.parse().ok();
    if parsed.is_none() {
        out.push(FieldError::invalid(path, text, "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"));
    }
    parsed
}

/// Parses a CIDR, or reports why it is not one.
pub(crate) fn network(text: &str, path: &Path, out: &mut Vec<FieldError>) -> Option<IpNetwork> {
    // A bare address parses as a network of one; the API wants the prefix.
    let parsed = text.contains('/').then(|| text.parse::<IpNetwork>().ok()).flatten();
    if parsed.is_none() {
        out.push(FieldError::invalid(path, text, "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"));
    }
    parsed
}

/// An address that traffic may be forwarded to. Loopback and link-local ones would expose what only a node may reach.
pub(crate) fn routable_ip(text: &str, path: &Path, out: &mut Vec<FieldError>) -> Option<IpAddr> {
    let address = ip(text, path, out)?;
    let (link_local, link_local_multicast) = match address.to_canonical() {
        IpAddr::V4(v4) => (v4.is_link_local(), v4.octets()[..3] == [224, 0, 0]),
        IpAddr::V6(v6) => (v6.is_unicast_link_local(), v6.segments()[0] & 0xff0f == 0xff02),
    };
    let unspecified = format!("may not be unspecified ({text})");
    let rules = [
        (address.to_canonical().is_unspecified(), unspecified.as_str()),
        (address.to_canonical().is_loopback(), "may not be in the loopback range (127.0.0.0/8, ::1/128)"),
        (link_local, "may not be in the link-local range (169.254.0.0/16, fe80::/10)"),
        (link_local_multicast, "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)"),
    ];
    out.extend(rules.iter().filter(|(broken, _)| *broken).map(|(_, why)| FieldError::invalid(path, text, why)));
    Some(address)
}

/// The name, protocol and application protocol of the port at `path`.
pub(crate) fn port(
    (name, name_required): (Option<&str>, bool),
    protocol: Option<&str>,
    app_protocol: Option<&str>,
    path: &Path,
    out: &mut Vec<FieldError>,
) {
    match name.unwrap_or_default() {
        "" if name_required => out.push(FieldError::required(&path.child("name"), "")),
        "" => {}
        name => complain(out, &path.child("name"), name, names::check_dns1123_label(name)),
    }
    one_of(out, &path.child("protocol"), protocol, &["SCTP", "TCP", "UDP"]);
    valid_name(out, &path.child("appProtocol"), app_protocol, names::check_qualified_name);
}

/// The optional `hostname` and `nodeName` of the endpoint at `path`.
pub(crate) fn location(hostname: Option<&str>, node: Option<&str>, path: &Path, out: &mut Vec<FieldError>) {
    name_or_empty(out, &path.child("hostname"), hostname, names::check_dns1123_label);
    valid_name(out, &path.child("nodeName"), node, names::check_dns1123_subdomain);
}
