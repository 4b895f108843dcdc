//! How connections to other members are made.

use std::fmt;

use tonic::transport::Channel;
use trellis_proto::client;

/// Makes channels to members; must not block, connects lazily, and sets HTTP/2 keepalive.
pub trait Dialer: Send + Sync + fmt::Debug + 'static {
    /// A channel to "ip:port".
    fn channel(&self, peer_address: &str) -> Result<Channel, String>;

    /// One for a snapshot: on a slow line the answer to a keepalive waits behind what is sent.
    fn bulk_channel(&self, peer_address: &str) -> Result<Channel, String> {
        self.channel(peer_address)
    }

    /// A dialer that accepts only the named member. Addresses move between machines, and a member that answered in
    /// place of another one would be counted twice in a quorum. `None`: this dialer cannot tell members apart.
    fn only_member(&self, _name: &str) -> Option<Box<dyn Dialer>> {
        None
    }
}

/// Dials members with mutual TLS.
#[derive(Debug, Clone)]
pub struct TlsDialer(pub trellis_proto::tls::ClientTls);

impl Dialer for TlsDialer {
    fn channel(&self, peer_address: &str) -> Result<Channel, String> {
        client::peer_channel(&format!("https://{peer_address}"), &self.0).map_err(|e| e.message().to_string())
    }

    fn bulk_channel(&self, peer_address: &str) -> Result<Channel, String> {
        client::peer_bulk_channel(&format!("https://{peer_address}"), &self.0).map_err(|e| e.message().to_string())
    }

    fn only_member(&self, name: &str) -> Option<Box<dyn Dialer>> {
        Some(Box::new(Self(self.0.only_member(name))))
    }
}
