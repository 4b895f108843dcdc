//! Tells other nodes a new Pod's address before the Pod starts.
//!
//! The API shows a Pod's address only after its containers have started. Until then, a node whose
//! ingress policy admits the Pod drops its SYN, and the retransmission takes a second. So before netd
//! answers an Attach, it sends the address to those nodes and waits until each has applied it, for at
//! most a second. Going through the API instead would add a Raft write and a cluster-wide barrier to
//! a Pod's start, and one slow node would delay every Pod.
//!
//! A receiver accepts an address only from the node that the Pod is bound to, only from that node's Pod
//! CIDR, and only until the API shows an address. That node could write the same address to the Pod's
//! status, so it gains no authority, and a replayed message repeats a fact about the same Pod uid.
//!
//! The datagrams go to the gossip port and are authenticated with a key derived from the gossip key.
//! They are only a shortcut: the API remains the source of truth, and a lost one costs the old delay.

mod reuse;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::{Mutex, mpsc, oneshot};
use trellis_gossip::MAX_PACKET_BYTES;
use trellis_proto::ports::GOSSIP;

use crate::engine::Event;
use crate::sources::keys::GossipKeys;
use crate::state::signer::Signer;

/// The first byte of each message. A gossip packet starts with its version, which is far lower.
pub(crate) const ANNOUNCEMENT: u8 = 0xa1;
pub(crate) const ACKNOWLEDGEMENT: u8 = 0xa2;
const TAG_BYTES: usize = 32;
/// A node does not answer until its own watch has shown it the Pod.
const RESEND_PERIOD: Duration = Duration::from_millis(10);
/// Waiting longer would cost more than the retransmission that it avoids.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Sends and receives announcements.
#[derive(Clone, Debug)]
pub struct Announcer {
    signer: Signer,
    address: Ipv4Addr,
    events: mpsc::Sender<Event>,
    /// Held while this node asks the others about its freed addresses.
    asking: Arc<Mutex<()>>,
    /// Held while it answers such a question.
    answering: Arc<Mutex<()>>,
}

impl Announcer {
    /// `address` is this node's underlay address.
    pub fn new(gossip_key: &[u8; 32], address: Ipv4Addr, events: mpsc::Sender<Event>) -> Self {
        Self { signer: Signer::new(gossip_key), address, events, asking: Arc::default(), answering: Arc::default() }
    }

    /// Follows a rotation of the gossip key.
    pub(crate) fn set_keys(&self, keys: &GossipKeys) {
        self.signer.set_keys(keys.all().map(|key| key.as_bytes()));
    }

    pub(crate) fn signer(&self) -> Signer {
        self.signer.clone()
    }

    /// Returns when all `nodes` have acknowledged the Pod's address, or after a second.
    pub(crate) async fn announce(&self, uid: &str, pod: Ipv4Addr, nodes: &[Ipv4Addr]) {
        let mut waiting: BTreeSet<Ipv4Addr> = nodes.iter().copied().collect();
        if waiting.is_empty() {
            return;
        }
        let message = self.seal(ANNOUNCEMENT, uid, pod);
        let exchange =
            self.exchange(&message, RESEND_PERIOD, &mut waiting, |text, address| (text, address) == (uid, pod));
        match tokio::time::timeout(TIMEOUT, exchange).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(pod = uid, %error, "cannot announce a Pod's address"),
            Err(_) => tracing::info!(pod = uid, nodes = ?waiting, "nodes did not acknowledge a Pod's address"),
        }
    }

    /// Repeats `message` until each node in `waiting` has sent an acknowledgement that `accept` takes.
    async fn exchange(
        &self,
        message: &[u8],
        resend_period: Duration,
        waiting: &mut BTreeSet<Ipv4Addr>,
        mut accept: impl FnMut(&str, Ipv4Addr) -> bool,
    ) -> io::Result<()> {
        let socket = UdpSocket::bind((self.address, 0)).await?;
        let mut resend = tokio::time::interval(resend_period);
        resend.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut buffer = vec![0; MAX_PACKET_BYTES];
        while !waiting.is_empty() {
            tokio::select! {
                _ = resend.tick() => {
                    for node in waiting.iter() {
                        // One unreachable node must not keep the others from hearing.
                        let _ = socket.send_to(message, (*node, GOSSIP)).await;
                    }
                }
                received = socket.recv_from(&mut buffer) => {
                    if let (length, SocketAddr::V4(from)) = received?
                        && let Some((text, address)) = self.open(ACKNOWLEDGEMENT, *from.ip(), &buffer[..length])
                        && accept(text, address)
                    {
                        waiting.remove(from.ip());
                    }
                }
            }
        }
        Ok(())
    }

    /// Handles a datagram from the gossip socket. Returns false if it is not an authentic announcement.
    pub(crate) fn receive(&self, socket: &Arc<UdpSocket>, from: SocketAddr, datagram: &[u8]) -> bool {
        let IpAddr::V4(node) = from.ip() else { return false };
        let Some((uid, address)) = self.open(ANNOUNCEMENT, node, datagram) else { return false };
        if address == reuse::NO_POD {
            self.answer_question(socket, from, uid);
            return true;
        }
        let (applied, done) = oneshot::channel();
        // Gossip must not wait for the engine, and the sender repeats. The queue also bounds the number of tasks.
        if self.events.try_send(Event::PodAnnounced { uid: uid.into(), address, node, applied }).is_ok() {
            let (socket, acknowledgement) = (Arc::clone(socket), self.seal(ACKNOWLEDGEMENT, uid, address));
            tokio::spawn(async move {
                if done.await.is_ok() {
                    let _ = socket.send_to(&acknowledgement, from).await;
                }
            });
        }
        true
    }

    /// Type, Pod address, uid, tag. The tag also covers the sender's address.
    fn seal(&self, kind: u8, uid: &str, pod: Ipv4Addr) -> Vec<u8> {
        let body = [&[kind][..], &pod.octets()[..], uid.as_bytes()].concat();
        [&body[..], self.signer.sign(self.address, &body).as_ref()].concat()
    }

    fn open<'a>(&self, kind: u8, sender: Ipv4Addr, datagram: &'a [u8]) -> Option<(&'a str, Ipv4Addr)> {
        let (body, tag) = datagram.split_last_chunk::<TAG_BYTES>()?;
        let (pod, uid) = body.strip_prefix(&[kind])?.split_first_chunk::<4>()?;
        self.signer.verify(sender, body, tag).then_some((std::str::from_utf8(uid).ok()?, Ipv4Addr::from(*pod)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unmodified_message_from_a_key_holder_is_accepted() {
        let (node, pod) = (Ipv4Addr::new(172, 30, 0, 11), Ipv4Addr::new(10, 244, 1, 2));
        let announcer = |key| Announcer::new(&[key; 32], node, mpsc::channel(1).0);
        let (ours, message) = (announcer(1), announcer(1).seal(ANNOUNCEMENT, "uid", pod));
        assert_eq!(ours.open(ANNOUNCEMENT, node, &message), Some(("uid", pod)));
        assert_eq!(ours.open(ACKNOWLEDGEMENT, node, &message), None);
        assert_eq!(ours.open(ANNOUNCEMENT, pod, &message), None, "another sender");
        assert_eq!(announcer(2).open(ANNOUNCEMENT, node, &message), None, "another key");
        for at in 0..message.len() {
            let mut modified = message.clone();
            modified[at] ^= 1;
            assert_eq!(ours.open(ANNOUNCEMENT, node, &modified), None);
            assert_eq!(ours.open(ANNOUNCEMENT, node, &message[..at]), None);
        }
    }
}
