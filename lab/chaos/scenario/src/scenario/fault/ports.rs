//! The fields of the faults of Services and ports.

use std::{
    fmt,
    ops::{Range, RangeInclusive},
};

use serde::Deserialize;
use toml::Spanned;

use super::{Action, Reader, fields::Invalid, is_label, kinds::Common};
use crate::{
    Result,
    fault::{ports::Effect, shaper::Shape},
    scenario::source::{Source, Time},
};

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
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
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

#[derive(Deserialize)]
pub(super) struct PortFields {
    pub service: Option<Spanned<String>>,
    port: Option<PortName>,
}

#[derive(Deserialize)]
struct Direction {
    #[serde(default)]
    replies_only: bool,
}

impl Direction {
    fn effect(&self, shape: Shape) -> Effect {
        if self.replies_only { Effect::Replies(shape) } else { Effect::Shape(shape) }
    }
}

#[derive(Deserialize)]
struct Loss {
    percent: Spanned<f64>,
}

#[derive(Deserialize)]
struct Delay {
    delay: Spanned<Time>,
}

#[derive(Deserialize)]
struct Bandwidth {
    rate: Spanned<String>,
}

impl Source<'_> {
    pub(super) fn loss(&self, reader: &mut Reader<'_>, common: Common<'_>) -> Result<Action> {
        let share = self.share(&reader.read::<Loss>()?.percent)?;
        let of_ports = self.shape_of_ports(reader, common, Shape::Loss(share))?;
        Ok(of_ports.unwrap_or(Action::Loss(share)))
    }

    pub(super) fn network_delay(&self, reader: &mut Reader<'_>, common: Common<'_>) -> Result<Action> {
        let delay = self.delay(&reader.read::<Delay>()?.delay)?;
        let of_ports = self.shape_of_ports(reader, common, Shape::Delay(delay))?;
        Ok(of_ports.unwrap_or(Action::Delay(delay)))
    }

    pub(super) fn bandwidth(&self, reader: &mut Reader<'_>) -> Result<Action> {
        let rate = self.field(&reader.read::<Bandwidth>()?.rate, rate)?;
        let effect = reader.read::<Direction>()?.effect(Shape::BitsPerSecond(rate));
        Ok(Action::Ports { effect, scope: self.port_scope(reader.read()?, reader.span.clone())? })
    }

    pub(super) fn reset(&self, reader: &mut Reader<'_>) -> Result<Action> {
        Ok(Action::Ports { effect: Effect::Reset, scope: self.port_scope(reader.read()?, reader.span.clone())? })
    }

    /// `None` for a fault of whole nodes.
    fn shape_of_ports(&self, reader: &mut Reader<'_>, common: Common<'_>, shape: Shape) -> Result<Option<Action>> {
        let ports: PortFields = reader.read()?;
        let direction: Direction = reader.read()?;
        let names_pods = common.table.names_pods() || common.callers.from.is_some();
        if !names_pods && ports.service.is_none() && ports.port.is_none() && !direction.replies_only {
            return Ok(None);
        }
        let scope = self.port_scope(ports, reader.span.clone())?;
        Ok(Some(Action::Ports { effect: direction.effect(shape), scope }))
    }

    pub(super) fn port_scope(&self, fields: PortFields, fault: Range<usize>) -> Result<PortScope> {
        match (&fields.service, fields.port) {
            (_, Some(PortName::Name(name))) if !is_label(&name) => {
                Err(self.error(fault, "a port's name is 1 to 63 lowercase letters, digits and dashes"))
            }
            (Some(service), port) => Ok(PortScope::Service { service: self.field(service, service_name)?, port }),
            (None, Some(PortName::Number(port))) => Ok(PortScope::Pods { port: port.get() }),
            (None, _) => Err(self.error(fault, "this fault needs `service`, or `pod` and the number of a `port`")),
        }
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
fn rate(text: &str) -> Result<u64, Invalid> {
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
