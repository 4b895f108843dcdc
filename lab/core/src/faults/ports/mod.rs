//! Faults of Pods' ports and of a node's DNS server, applied by a process on the node.
//!
//! Everything that they set up in the kernel belongs to that process, so they end when it does.

pub mod dns;
mod pod;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr},
};

use serde::{Deserialize, Serialize};

use self::pod::PodFault;
pub use self::pod::is_refused;
use super::shaper::{Port, Shape};
use crate::{Error, Result};

pub(super) const POD_INTERFACE: &str = "eth0";

/// What happens to the packets of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// In each direction.
    Shape(Shape),
    /// Requests arrive undisturbed.
    Replies(Shape),
    /// TCP gets a reset, and UDP a port-unreachable error.
    Reset,
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Shape(Shape::Delay(delay)) => write!(f, "{delay:?} delay"),
            Self::Shape(Shape::Loss(share)) => write!(f, "{}% loss", f64::from(share) / 100.0),
            Self::Shape(Shape::BitsPerSecond(rate)) => write!(f, "{} kbit/s limit", rate / 1000),
            Self::Replies(shape) => write!(f, "{} of replies", Self::Shape(shape)),
            Self::Reset => f.write_str("resets"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodPorts {
    pub uid: String,
    /// Where probes go. The fault applies to all of the Pod's addresses.
    pub address: Ipv4Addr,
    pub ports: BTreeSet<Port>,
    /// Limits the fault to these clients. The node's probes then cannot prove it.
    pub clients: Option<BTreeSet<IpAddr>>,
}

/// The faults that this process keeps in effect, by the Pod's UID.
#[derive(Default)]
pub struct PortFaults(BTreeMap<String, PodFault>);

impl PortFaults {
    /// Adds and removes faults until exactly `wanted` have one. One Pod's failure does not hold up the others.
    ///
    /// `locate` finds a process in the network namespace of the Pod with a UID.
    pub fn set(&mut self, effect: Effect, wanted: Vec<PodPorts>, locate: fn(&str) -> Option<i32>) -> Result<()> {
        let mut result = Ok(());
        for (_, fault) in self.0.extract_if(.., |_, fault| !wanted.contains(fault.target())) {
            result = result.and(fault.remove());
        }
        for pod in wanted {
            result = result.and(self.add(pod, effect, locate));
        }
        result
    }

    /// How many packets the fault of the Pod with this UID has delayed, throttled or exposed to loss.
    pub fn shaped_packets(&self, uid: &str) -> u64 {
        self.0.get(uid).map_or(0, PodFault::shaped_packets)
    }

    fn add(&mut self, pod: PodPorts, effect: Effect, locate: fn(&str) -> Option<i32>) -> Result<()> {
        if self.0.contains_key(&pod.uid) {
            return Ok(());
        }
        let gone = || Error::Format { what: format!("Pod {}", pod.address), why: "it does not run".to_owned() };
        let pid = locate(&pod.uid).ok_or_else(gone)?;
        self.0.insert(pod.uid.clone(), PodFault::inject(pod, pid, effect)?);
        Ok(())
    }
}
