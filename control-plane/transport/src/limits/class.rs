//! Who competes for a member's time.

use std::fmt;
use std::net::SocketAddr;

use trellis_apiserver::auth::Caller;
use trellis_proto::identity::Identity;
use trellis_proto::server::PeerInfo;

/// Busy classes share the time by weight, and the clients of a class share its time equally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Class {
    /// Agents, netds and members.
    Nodes,
    /// A user's requests for one Lease, so that a busy controller does not lose its leadership.
    LeaderElection,
    Administrators,
    /// Including ServiceAccounts.
    Users,
    Unauthenticated,
}

impl Class {
    pub const ALL: [Self; 5] =
        [Self::Nodes, Self::LeaderElection, Self::Administrators, Self::Users, Self::Unauthenticated];

    pub fn of(caller: Option<&Caller>) -> Self {
        match caller {
            None => Self::Unauthenticated,
            Some(Caller::Peer(Identity::Agent(_) | Identity::Netd(_) | Identity::Member(_))) => Self::Nodes,
            Some(caller) if caller.is_trusted() => Self::Administrators,
            Some(_) => Self::Users,
        }
    }

    pub(crate) fn weight(self) -> u32 {
        match self {
            Self::Nodes => 8,
            Self::Administrators | Self::Users => 4,
            Self::LeaderElection => 2,
            Self::Unauthenticated => 1,
        }
    }

    /// The label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Nodes => "nodes",
            Self::LeaderElection => "leader-election",
            Self::Administrators => "administrators",
            Self::Users => "users",
            Self::Unauthenticated => "unauthenticated",
        }
    }
}

/// The owner of one queue. More connections or tokens do not give a user a larger share.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub class: Class,
    pub name: String,
}

impl Client {
    pub fn of(caller: &Caller) -> Self {
        Self { class: Class::of(Some(caller)), name: caller.user_name() }
    }

    /// For a request that reads or writes one Lease.
    pub(crate) fn electing(caller: &Caller) -> Self {
        match Self::of(caller) {
            node @ Self { class: Class::Nodes, .. } => node,
            user => Self { class: Class::LeaderElection, ..user },
        }
    }

    /// One client for each IP address.
    pub(crate) fn unauthenticated(address: &str) -> Self {
        let name = address.parse().map_or_else(|_| address.to_owned(), |socket: SocketAddr| socket.ip().to_string());
        Self { class: Class::Unauthenticated, name }
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} (class {})", self.name, self.class.name())
    }
}

/// Where a request came from.
pub(crate) fn source(extensions: &http::Extensions) -> &str {
    extensions.get::<PeerInfo>().map_or("unknown", |peer| &peer.address)
}
