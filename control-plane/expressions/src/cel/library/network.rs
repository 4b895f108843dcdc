//! URLs, IP addresses and CIDRs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{Arguments, Opaque, Row, mismatch};
use crate::cel::cost::{Cost, UNIT};
use crate::cel::value::{Key, Value};
use crate::cel::{Error, Result};
use crate::formats::decimal;
use crate::formats::url::Url;

pub(super) const ROWS: &[Row] = &[
    ("url(string) URL", Cost::Rewrite(1), |c| {
        let text = c.slow_str(0)?;
        parse_url(text)?;
        c.new_opaque(Opaque::Url(text.to_owned()))
    }),
    ("isURL(string) bool", UNIT, |c| Ok(Value::Bool(Url::parse(c.slow_str(0)?).is_ok()))),
    ("URL.getScheme() string", UNIT, |c| c.new_string(&url(c)?.scheme.to_ascii_lowercase())),
    ("URL.getHost() string", UNIT, |c| c.new_string(url(c)?.host)),
    ("URL.getHostname() string", UNIT, |c| c.new_string(url(c)?.hostname)),
    ("URL.getPort() string", UNIT, |c| c.new_string(url(c)?.port)),
    ("URL.getEscapedPath() string", UNIT, |c| c.new_string(&url(c)?.escaped_path())),
    ("URL.getQuery() map<string,list<string>>", UNIT, query),
    ("ip(string) net.IP", Cost::Scan(0), |c| c.new_opaque(Opaque::Ip(address(c, 0)?))),
    ("isIP(string) bool", Cost::Scan(0), |c| Ok(Value::Bool(parse_address(c.str(0)?).is_some()))),
    ("ip.isCanonical(string) bool", Cost::Scan(0), |c| Ok(Value::Bool(address(c, 0)?.to_string() == c.str(0)?))),
    ("net.IP.family() int", UNIT, |c| Ok(Value::Int(if address(c, 0)?.is_ipv4() { 4 } else { 6 }))),
    ("net.IP.isUnspecified() bool", UNIT, |c| Ok(Value::Bool(address(c, 0)?.is_unspecified()))),
    ("net.IP.isLoopback() bool", UNIT, |c| Ok(Value::Bool(address(c, 0)?.is_loopback()))),
    ("net.IP.isLinkLocalUnicast() bool", UNIT, |c| Ok(Value::Bool(is_link_local(address(c, 0)?)))),
    ("net.IP.isLinkLocalMulticast() bool", UNIT, |c| {
        Ok(Value::Bool(match address(c, 0)? {
            IpAddr::V4(address) => matches!(address.octets(), [224, 0, 0, _]),
            IpAddr::V6(address) => address.segments()[0] & 0xff0f == 0xff02,
        }))
    }),
    ("net.IP.isGlobalUnicast() bool", UNIT, |c| {
        let ip = address(c, 0)?;
        let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local(ip);
        Ok(Value::Bool(!is_special && ip != IpAddr::from([255_u8; 4])))
    }),
    ("cidr(string) net.CIDR", Cost::Scan(0), |c| {
        let network = network(c, 0)?;
        c.new_opaque(Opaque::Cidr(network.ip(), network.prefix()))
    }),
    ("isCIDR(string) bool", Cost::Scan(0), |c| Ok(Value::Bool(parse_network(c.str(0)?).is_some()))),
    ("net.CIDR.ip() net.IP", UNIT, |c| c.new_opaque(Opaque::Ip(network(c, 0)?.ip()))),
    ("net.CIDR.prefixLength() int", UNIT, |c| Ok(Value::Int(network(c, 0)?.prefix().into()))),
    ("net.CIDR.masked() net.CIDR", UNIT, |c| {
        let network = network(c, 0)?;
        c.new_opaque(Opaque::Cidr(network.network(), network.prefix()))
    }),
    ("net.CIDR.containsIP(net.IP) bool", Cost::Fixed(4), contains_address),
    ("net.CIDR.containsIP(string) bool", Cost::Scan(1), contains_address),
    ("net.CIDR.containsCIDR(net.CIDR) bool", Cost::Fixed(7), contains_network),
    ("net.CIDR.containsCIDR(string) bool", Cost::Scan(1), contains_network),
];

fn parse_url(text: &str) -> Result<Url<'_>> {
    Url::parse(text).map_err(|error| Error::failed(format!("URL parse error during conversion from string: {error}")))
}

fn url<'c>(c: &Arguments<'c, '_>) -> Result<Url<'c>> {
    if let Opaque::Url(text) = c.opaque(0)? { parse_url(text) } else { Err(mismatch()) }
}

fn query<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let mut values: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in url(c)?.query_pairs() {
        c.budget.allocate(4 * size_of::<String>() + name.len() + value.len())?;
        values.entry(name).or_default().push(value);
    }
    let entry =
        |(name, values): (String, Vec<String>)| Ok((Key::of(&c.new_string(&name)?, c.budget)?, c.new_strings(values)?));
    Value::map(None, values.into_iter().map(entry), c.budget)
}

/// Kubernetes allows no leading zeros, zones or IPv4-mapped addresses here.
fn parse_address(text: &str) -> Option<IpAddr> {
    text.parse().ok().filter(|address: &IpAddr| address.to_canonical() == *address)
}

fn parse_network(text: &str) -> Option<IpNetwork> {
    let (address, bits) = text.split_once('/').filter(|(_, bits)| *bits == "0" || !bits.starts_with('0'))?;
    IpNetwork::new(parse_address(address)?, decimal(bits)?).ok()
}

/// An argument that is an IP address or its text.
fn address(c: &Arguments<'_, '_>, index: usize) -> Result<IpAddr> {
    if let Ok(Opaque::Ip(address)) = c.opaque(index) {
        return Ok(*address);
    }
    let text = c.str(index)?;
    parse_address(text).ok_or_else(|| Error::failed(format!("\"{text:.100}\" is not a valid IP address")))
}

/// An argument that is a CIDR or its text.
fn network(c: &Arguments<'_, '_>, index: usize) -> Result<IpNetwork> {
    if let Ok(Opaque::Cidr(address, bits)) = c.opaque(index) {
        return IpNetwork::new(*address, *bits).map_err(|_| mismatch());
    }
    let text = c.str(index)?;
    parse_network(text).ok_or_else(|| Error::failed(format!("\"{text:.100}\" is not a valid CIDR")))
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn contains_address<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    Ok(Value::Bool(network(c, 0)?.contains(address(c, 1)?)))
}

fn contains_network<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (outer, inner) = (network(c, 0)?, network(c, 1)?);
    Ok(Value::Bool(outer.prefix() <= inner.prefix() && outer.contains(inner.ip())))
}
