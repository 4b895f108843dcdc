//! Faults of Pods' ports and of a node's DNS server. `trellis-lab port-faults` applies them on the node.
//!
//! It reads one [`Request`] a line, and answers each with a [`Reply`]. Everything that it sets up in the kernel belongs
//! to the process, so the faults end when its input closes or it dies.

mod dns;
mod pod;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufRead, Write},
    net::Ipv4Addr,
};

use serde::{Deserialize, Serialize};

use self::pod::PodFault;
use super::{
    nft::OwnedTable,
    shaper::{Port, Shape},
};
use crate::{Error, Result};

pub(crate) const SUBCOMMAND: &str = "port-faults";

/// What happens to the packets of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Effect {
    /// In each direction.
    Shape(Shape),
    /// TCP gets a reset, and UDP a port-unreachable error.
    Reset,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PodPorts {
    pub uid: String,
    pub address: Ipv4Addr,
    pub ports: BTreeSet<Port>,
}

/// The faults that must be in effect from now on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    Ports { effect: Effect, pods: Vec<PodPorts> },
    Dns { server: Ipv4Addr, blocked: bool },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// Probes showed that the change took effect.
    Proven,
    Failed(String),
}

#[derive(Default)]
struct Faults {
    /// By the Pod's UID.
    pods: BTreeMap<String, PodFault>,
    dns: Option<OwnedTable>,
}

impl Faults {
    fn apply(&mut self, request: Request) -> Result<()> {
        match request {
            Request::Ports { effect, pods } => self.set_pods(effect, pods),
            Request::Dns { server, blocked: true } => {
                self.dns = Some(dns::block(server)?);
                Ok(())
            }
            Request::Dns { server, blocked: false } => {
                self.dns = None;
                dns::wait_for_answer(server)
            }
        }
    }

    /// One Pod's failure does not keep the others from being handled.
    fn set_pods(&mut self, effect: Effect, wanted: Vec<PodPorts>) -> Result<()> {
        let mut result = Ok(());
        for (_, fault) in self.pods.extract_if(.., |_, fault| !wanted.contains(fault.target())) {
            result = result.and(fault.remove());
        }
        for pod in wanted {
            if !self.pods.contains_key(&pod.uid) {
                let injected = PodFault::inject(pod, effect);
                result = result.and(injected.map(|fault| drop(self.pods.insert(fault.target().uid.clone(), fault))));
            }
        }
        result
    }
}

/// The body of `trellis-lab port-faults`.
pub fn main() -> Result<()> {
    let mut faults = Faults::default();
    for line in io::stdin().lock().lines() {
        let line = line.map_err(Error::io("read a request"))?;
        let request = serde_json::from_str(&line).map_err(|error| Error::io("decode a request")(error.into()))?;
        let reply = match faults.apply(request) {
            Ok(()) => Reply::Proven,
            Err(error) => Reply::Failed(error.to_string()),
        };
        let written = serde_json::to_string(&reply).map_err(io::Error::from);
        written.and_then(|text| writeln!(io::stdout(), "{text}")).map_err(Error::io("write a reply"))?;
    }
    Ok(())
}
