//! The fields of the faults of Services and ports.

use std::{fmt, ops::RangeInclusive};

use serde::Deserialize;
use toml::Spanned;

use super::{Action, FaultTable, fields::Invalid, is_label, value};
use crate::{Result, fault::ports::Effect, scenario::source::Source};

const RATES: RangeInclusive<u64> = 8_000..=1_000_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortScope {
    /// All of the Service's ports if none is given.
    Service { service: ServiceName, port: Option<PortName> },
    /// This TCP and UDP port of the fault's Pods.
    Pods { port: u16 },
}

impl PortScope {
    /// Whether both name the same port, as far as the scenario shows.
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Service { service, port }, Self::Service { service: other, port: other_port }) => {
                service == other && (port.is_none() || other_port.is_none() || port == other_port)
            }
            _ => self == other,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceName {
    pub namespace: String,
    pub name: String,
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged, expecting = "port must be a number from 1 to 65535, or the name of a Service's port")]
pub enum PortName {
    Number(std::num::NonZeroU16),
    Name(String),
}

impl fmt::Display for PortName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

impl FaultTable {
    pub(super) fn names_ports(&self) -> bool {
        let names_pods = self.pod.is_some() || self.pods.is_some() || self.from.is_some();
        names_pods || self.service.is_some() || self.port.is_some() || value(&self.replies_only) == Some(true)
    }
}

impl Source<'_> {
    pub(super) fn port_action(&self, spanned: &Spanned<FaultTable>, effect: Effect) -> Result<Action> {
        let effect = match (effect, value(&spanned.get_ref().replies_only)) {
            (Effect::Shape(shape), Some(true)) => Effect::Replies(shape),
            _ => effect,
        };
        Ok(Action::Ports { effect, scope: self.port_scope(spanned)? })
    }

    pub(super) fn port_scope(&self, spanned: &Spanned<FaultTable>) -> Result<PortScope> {
        let table = spanned.get_ref();
        let port = table.port.clone().map(Spanned::into_inner);
        Ok(match (&table.service, port) {
            (_, Some(PortName::Name(name))) if !is_label(&name) => {
                return Err(self.error(spanned.span(), "a port's name is 1 to 63 lowercase letters, digits and dashes"));
            }
            (Some(service), port) => PortScope::Service { service: self.field(service, service_name)?, port },
            (None, Some(PortName::Number(port))) => PortScope::Pods { port: port.get() },
            (None, _) => {
                return Err(
                    self.error(spanned.span(), "this fault needs `service`, or `pod` and the number of a `port`")
                );
            }
        })
    }
}

fn service_name(text: &str) -> Result<ServiceName, Invalid> {
    let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
    if !is_label(namespace) || !is_label(name) {
        return Err(Invalid::Service);
    }
    Ok(ServiceName { namespace: namespace.to_owned(), name: name.to_owned() })
}

/// In bits per second.
pub(super) fn rate(text: &str) -> Result<u64, Invalid> {
    let units = [("kbit", 1_000), ("mbit", 1_000_000), ("gbit", 1_000_000_000)];
    let in_unit = |(suffix, factor): (&str, u64)| text.strip_suffix(suffix)?.parse::<u64>().ok()?.checked_mul(factor);
    units.into_iter().find_map(in_unit).filter(|rate| RATES.contains(rate)).ok_or(Invalid::Rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_and_service_names_are_checked() {
        for (text, bits) in [("8kbit", Some(8_000)), ("10mbit", Some(10_000_000)), ("1gbit", Some(1_000_000_000))] {
            assert_eq!(rate(text).ok(), bits, "{text}");
        }
        for text in ["7kbit", "2gbit", "10", "1.5mbit", "-1mbit", "99999999999999gbit"] {
            assert!(rate(text).is_err(), "{text}");
        }
        assert_eq!(service_name("db").ok().map(|name| name.to_string()).as_deref(), Some("default/db"));
        for text in ["", "shop/", "a/b/c", "db.shop"] {
            assert!(service_name(text).is_err(), "{text}");
        }
    }
}
