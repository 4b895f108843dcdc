//! netd's report on the agent's heartbeat stream.
//!
//! The agent fetches the report once a second, and passes on the leader's answer and the member that it uses. While it
//! does not, because it is down or it or the member is of an older release, netd reports by itself.

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tonic::{Request, Response, Status};
use trellis_proto::client::Connection;
use trellis_proto::netd::heartbeat_relay_server::HeartbeatRelay;
use trellis_proto::netd::{ExchangeReply, ExchangeRequest};

use crate::engine::{Event, Outputs, Unrouted};
use crate::sources::api;

/// Shorter than the time for which the engine takes the control plane's last answer as current.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves the agent's calls; cheap to clone.
#[derive(Clone)]
pub struct Relay {
    applied: watch::Receiver<u64>,
    unrouted: watch::Receiver<Unrouted>,
    events: mpsc::Sender<Event>,
    /// The member that takes the agent's heartbeats; sent with each call.
    member: watch::Sender<String>,
}

impl Relay {
    /// For this engine.
    pub fn new(outputs: &Outputs, events: mpsc::Sender<Event>) -> Self {
        let (applied, unrouted) = (outputs.applied.clone(), outputs.unrouted.clone());
        Self { applied, unrouted, events, member: watch::Sender::default() }
    }

    /// Reports over `reports` while the agent does not, and keeps `watches` on the agent's member. Runs until the engine
    /// is gone.
    pub async fn run(self, node: String, reports: Connection, watches: Connection) {
        let mut calls = self.member.subscribe();
        let mut followed = String::new();
        loop {
            let (applied, unrouted, events) = (self.applied.clone(), self.unrouted.clone(), self.events.clone());
            tokio::select! {
                () = api::report(reports.clone(), node.clone(), applied, unrouted, events) => return,
                _ = calls.changed() => {}
            }
            loop {
                let member = calls.borrow_and_update().clone();
                // Only on a change: the watches may have their own reason to be elsewhere.
                if member != followed {
                    watches.switch_to(&member);
                    followed = member;
                }
                if tokio::time::timeout(AGENT_TIMEOUT, calls.changed()).await.is_err() {
                    break;
                }
            }
        }
    }
}

#[tonic::async_trait]
impl HeartbeatRelay for Relay {
    async fn exchange(&self, request: Request<ExchangeRequest>) -> Result<Response<ExchangeReply>, Status> {
        let ExchangeRequest { min_applied_revision, member } = request.into_inner();
        self.member.send_replace(member);
        let answer = Event::MinApplied(min_applied_revision);
        self.events.send(answer).await.map_err(|_| Status::unavailable("netd is stopping"))?;
        let unrouted = self.unrouted.borrow();
        Ok(Response::new(ExchangeReply {
            applied_revision: *self.applied.borrow(),
            network: unrouted.network.map(|network| network.to_string()).unwrap_or_default(),
            unrouted_peers: unrouted.peers.iter().map(|(node, ip)| (node.clone(), ip.to_string())).collect(),
        }))
    }
}
