//! Asks every other node whether it has forgotten this node's freed addresses.
//!
//! A question travels as the announcement of a Pod without an address, with JSON in place of the uid. So it passes the
//! same rules and firewalls, and a netd of an earlier release ignores it, which leaves the addresses resting.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use tokio::sync::oneshot;

use super::{ACKNOWLEDGEMENT, ANNOUNCEMENT, Announcer, TIMEOUT};
use crate::engine::Event;
use crate::state::ipam::Freed;
use crate::subsystems::pods::{Proposal, ReuseEvent};

pub(super) const NO_POD: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
const RESEND_PERIOD: Duration = Duration::from_millis(200);
/// The pause after each answer. An answer lists the tracked connections, and must not keep the engine busy.
const ANSWER_PAUSE: Duration = Duration::from_millis(50);

/// A question, or its answer with the addresses that are confirmed.
#[derive(Serialize, Deserialize)]
struct Message {
    /// Random, so that an earlier answer cannot be replayed.
    id: u64,
    freed: Freed,
}

impl Announcer {
    /// Ends the rest of the addresses that every node has forgotten. Concurrent calls share one attempt.
    pub(crate) async fn reclaim_addresses(&self) {
        let Ok(_asking) = self.asking.try_lock() else { return drop(self.asking.lock().await) };
        let (reply, proposal) = oneshot::channel();
        // If the engine is gone, this drops `reply`.
        drop(self.events.send(Event::Reuse(ReuseEvent::Propose(reply))).await);
        if let Ok(proposal) = proposal.await
            && let Some(freed) = self.ask(proposal).await
        {
            drop(self.events.send(Event::Reuse(ReuseEvent::Reclaim(freed))).await);
        }
    }

    /// The addresses that all nodes confirm. `None` unless all have answered.
    async fn ask(&self, Proposal { mut freed, nodes }: Proposal) -> Option<Freed> {
        let id = rand::random();
        let question = self.seal_message(ANNOUNCEMENT, &Message { id, freed: freed.clone() });
        let mut waiting = nodes.into_iter().collect();
        let accept = |text: &str, _| match serde_json::from_str::<Message>(text) {
            Ok(answer) if answer.id == id => {
                freed.addresses.retain(|address| answer.freed.addresses.contains(address));
                true
            }
            _ => false,
        };
        let exchange = self.exchange(&question, RESEND_PERIOD, &mut waiting, accept);
        if !matches!(tokio::time::timeout(TIMEOUT, exchange).await, Ok(Ok(()))) {
            tracing::info!(nodes = ?waiting, "cannot reuse freed Pod addresses early: these nodes do not answer");
            return None;
        }
        Some(freed)
    }

    /// Drops the question while another is being answered; its sender repeats it.
    pub(super) fn answer_question(&self, socket: &Arc<UdpSocket>, from: SocketAddr, text: &str) {
        let Ok(Message { id, freed }) = serde_json::from_str(text) else { return };
        let Ok(answering) = Arc::clone(&self.answering).try_lock_owned() else { return };
        let (announcer, socket) = (self.clone(), Arc::clone(socket));
        tokio::spawn(async move {
            let (reply, confirmed) = oneshot::channel();
            drop(announcer.events.send(Event::Reuse(ReuseEvent::Confirm(freed, reply))).await);
            if let Ok(freed) = confirmed.await {
                let answer = announcer.seal_message(ACKNOWLEDGEMENT, &Message { id, freed });
                let _ = socket.send_to(&answer, from).await;
            }
            tokio::time::sleep(ANSWER_PAUSE).await;
            drop(answering);
        });
    }

    fn seal_message(&self, kind: u8, message: &Message) -> Vec<u8> {
        self.seal(kind, &serde_json::json!(message).to_string(), NO_POD)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::sync::mpsc;
    use trellis_proto::ports::GOSSIP;

    use super::*;

    fn freed(hosts: &[u8]) -> Freed {
        Freed { revision: 7, addresses: hosts.iter().map(|host| Ipv4Addr::new(10, 244, 1, *host)).collect() }
    }

    /// A node on a loopback address of its own, which confirms these addresses, or never answers.
    async fn node(confirms: Option<Freed>) -> Announcer {
        let address = Ipv4Addr::new(127, 79, rand::random(), rand::random_range(1..255));
        let socket = Arc::new(UdpSocket::bind((address, GOSSIP)).await.unwrap());
        let (events, mut queue) = mpsc::channel(1);
        let announcer = Announcer::new(&[1; 32], address, events);
        let receiver = announcer.clone();
        tokio::spawn(async move {
            let mut buffer = [0; 1500];
            while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
                assert!(receiver.receive(&socket, from, &buffer[..length]));
            }
        });
        tokio::spawn(async move {
            while let Some(Event::Reuse(ReuseEvent::Confirm(_, reply))) = queue.recv().await {
                if let Some(freed) = confirms.clone() {
                    let _ = reply.send(freed);
                }
            }
        });
        announcer
    }

    #[tokio::test]
    async fn an_address_needs_the_confirmation_of_every_node() {
        let own = node(None).await;
        let all: Vec<u8> = (192..=255).collect();
        let mut others = Vec::new();
        for confirms in [Some(freed(&all)), Some(freed(&[2, 200, 201])), None] {
            others.push(node(confirms).await.address);
        }
        let ask = |nodes: &[Ipv4Addr]| own.ask(Proposal { freed: freed(&all), nodes: nodes.into() });
        assert_eq!(ask(&[]).await, Some(freed(&all)));
        assert_eq!(ask(&others[..2]).await, Some(freed(&[200, 201])));
        assert_eq!(ask(&others).await, None);
    }
}
