//! The connections of a node's daemons. They are idle most of the time and send few keepalives, so the node's
//! heartbeats and gossip tell them when a member has failed.

use std::sync::Arc;

use tonic::Status;
use tonic::transport::Channel;

use super::channel::{Dial, Keepalive, watched_channel};
use super::{Connection, Shared, State};
use crate::tls::ClientTls;

impl Connection {
    /// Like [`Connection::new`], but a member that is only slow is never left. A frozen one is noticed after 20 s,
    /// unless [`Connection::switch_to`] or [`Connection::abandon`] is called earlier.
    #[must_use]
    pub fn for_daemon(endpoints: Vec<String>, tls: ClientTls) -> Self {
        Self::with(State::new(endpoints, 0), tls, Keepalive::DAEMON)
    }

    /// Uses `endpoint` from now on, if it is a known one, and fails all calls and streams to other members.
    pub fn switch_to(&self, endpoint: &str) {
        let mut state = self.shared.lock();
        let Some(index) = state.endpoints.iter().position(|known| known == endpoint) else { return };
        if state.current != index {
            state.leave();
            state.current = index;
        }
        state.close(|other| other != endpoint);
    }

    /// Fails all calls and streams to `endpoint`, and takes the next member if that one is in use.
    pub fn abandon(&self, endpoint: &str) {
        let mut state = self.shared.lock();
        if state.endpoints.get(state.current).is_some_and(|current| current == endpoint) {
            state.leave();
            state.current = (state.current + 1) % state.endpoints.len();
        }
        state.close(|other| other == endpoint);
    }

    /// A connection of its own that the member serves on its heartbeat thread.
    pub(crate) fn heartbeat_channel(&self, endpoint: &str) -> Result<Channel, Status> {
        let Shared { tls, connects, handshakes, .. } = &*self.shared;
        let mut tls = tls.clone();
        Arc::make_mut(&mut tls.config).alpn_protocols.push(crate::heartbeat::ALPN.to_vec());
        let closer = self.shared.lock().closer(endpoint);
        let connects = connects.after(self.endpoints().len());
        let dial = Dial { closer, connects, handshakes: handshakes.clone(), ..Dial::new(Keepalive::PEER) };
        watched_channel(endpoint, &tls, dial)
    }
}
