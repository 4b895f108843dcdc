//! Faults of the HTTP requests and DNS queries that a Pod sends, applied inside its network namespace.
//!
//! ```text
//! TCP to a watched address ── NAT ──> proxy ── marked ──> the original destination
//! UDP to port 53 ── tap ──> dns ── other names ──> the DNS server
//! a copy of each packet ──> meter
//! ```
//! All three consult the caller's `ledger`. The redirections belong to this process, so its death ends the faults.

mod caller;
mod dns;
mod http1;
mod http2;
mod ledger;
mod meter;
mod packet;
mod proxy;
mod rules;
mod sockets;
#[cfg(test)]
mod tests;
mod waits;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::{IpAddr, SocketAddr},
};

use serde::{Deserialize, Serialize};

use self::caller::Caller;
pub(super) use self::rules::matches_pattern;
pub use self::{
    caller::release_nat,
    ledger::Counts,
    rules::{DnsAnswer, DnsFault, Failure, HttpFault, Rule},
};
use crate::{Error, Result, base::process::Process};

/// Calls that are counted, and disturbed while their fault is in effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    pub rule: Rule,
    pub destinations: BTreeSet<SocketAddr>,
    /// Whether new TCP connections to the destinations go through the proxy.
    pub proxied: bool,
    /// Set while the fault is in effect. It decides which requests belong to the fault's share.
    pub seed: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Origin {
    Node,
    Pod { uid: String, namespace: String, addresses: Vec<IpAddr> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerSpec {
    pub origin: Origin,
    /// By an ID that stays the same throughout the test.
    pub watches: BTreeMap<usize, Watch>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CallerState {
    NotRunning,
    Failed(String),
    /// Probes have passed through its new redirections, and faults that have ended hold no request.
    Applied {
        /// Its network namespace was not watched before.
        is_new: bool,
        /// How many open connections were reset because they bypassed the proxy.
        resets: usize,
        /// For each watch, since the previous state.
        counts: BTreeMap<usize, Counts>,
    },
}

/// The callers that this process watches.
#[derive(Default)]
pub struct Callers(BTreeMap<Origin, Caller>);

impl Callers {
    /// Watches exactly `wanted`, and returns their states in the same order.
    ///
    /// `locate` finds a process in the network namespace of the Pod with a UID.
    pub fn set(&mut self, wanted: Vec<CallerSpec>, locate: fn(&str) -> Option<i32>) -> Vec<CallerState> {
        self.0.retain(|origin, caller| caller.is_running() && wanted.iter().any(|spec| spec.origin == *origin));
        let apply = |spec| self.apply(spec, locate).unwrap_or_else(|error| CallerState::Failed(error.to_string()));
        wanted.into_iter().map(apply).collect()
    }

    fn apply(&mut self, spec: CallerSpec, locate: fn(&str) -> Option<i32>) -> Result<CallerState> {
        let is_new = !self.0.contains_key(&spec.origin);
        let caller = match self.0.entry(spec.origin.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let pid = match &spec.origin {
                    Origin::Node => Some(std::process::id().cast_signed()),
                    Origin::Pod { uid, .. } => locate(uid),
                };
                let Some(process) = pid.and_then(Process::of) else { return Ok(CallerState::NotRunning) };
                entry.insert(Caller::attach(process, spec.origin)?)
            }
        };
        let resets = caller.set(spec.watches)?;
        Ok(CallerState::Applied { is_new, resets, counts: caller.take_counts() })
    }
}

/// The servers to which the calling thread's network namespace has TCP connections.
pub fn servers() -> Result<BTreeSet<SocketAddr>> {
    let listening = sockets::listening_ports().map_err(Error::io("list the listening ports"))?;
    let open = sockets::connections().map_err(Error::io("list the open connections"))?;
    Ok(open.iter().filter(|socket| !listening.contains(&socket.local.port())).map(|socket| socket.peer).collect())
}
