//! The cluster's own facts: seeded once, by the first leader, from what `cluster init` wrote.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use trellis_model::dual_stack::Ranges;
use trellis_proto::file::{self, FileError};
use trellis_proto::pki;
use trellis_store::Store;

use crate::error::ApiError;
use crate::names;

/// Format of what is written here.
pub(crate) const VERSION: u32 = 1;

/// What `cluster init` leaves for the first leader: `bootstrap.json`.
#[derive(Debug, Clone, Deserialize)]
pub struct Bootstrap {
    /// Format version.
    pub version: u32,
    /// The cluster's name.
    pub cluster_name: String,
    /// "10.244.0.0/16"
    pub pod_cidr: String,
    /// 24: each Node gets a /24 of it.
    pub node_prefix: u8,
    /// "10.96.0.0/16"
    pub service_cidr: String,
    /// The first value of the setting `ipv6`; left out: the cluster has only IPv4.
    #[serde(default)]
    pub ipv6: Option<Ranges>,
    /// The CA's key, sealed with the key-encryption key; base64.
    pub ca_key_sealed: String,
    /// How long certificates live; left out: a year.
    #[serde(default)]
    pub certificate_lifetime_seconds: Option<u64>,
}

/// The cluster's facts, as the store keeps them under [`names::CLUSTER_CONFIG`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterConfig {
    /// Format version.
    pub version: u32,
    /// The cluster's name.
    pub cluster_name: String,
    /// Further ones may be appended.
    pub pod_cidrs: Vec<String>,
    /// Length of each Node's prefix.
    pub node_prefix: u8,
    /// Addresses of Services.
    pub service_cidr: String,
    /// How long certificates live; left out: [`pki::CERTIFICATE_LIFETIME`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_lifetime_seconds: Option<u64>,
}

impl ClusterConfig {
    /// Refuses the subnet of a joining machine if Pods or Services could get its addresses.
    pub fn check_node_subnet(&self, subnet: &str) -> Result<(), ApiError> {
        let Ok(subnet) = subnet.parse::<IpNetwork>() else {
            return Err(ApiError::BadRequest("the machine's subnet is not in CIDR notation".into()));
        };
        let overlaps = |range: IpNetwork| range.contains(subnet.network()) || subnet.contains(range.network());
        let pods = self.pod_cidrs.iter().map(|range| ("Pod", range));
        for (kind, range) in pods.chain([("Service", &self.service_cidr)]) {
            if range.parse().is_ok_and(overlaps) {
                return Err(ApiError::Precondition(format!(
                    "this machine's subnet {subnet} overlaps the cluster's {kind} range {range}: use an \
                     --advertise-address in another network, or --allow-subnet-overlap if no machine has an address \
                     in that range; the token is still valid"
                )));
            }
        }
        Ok(())
    }

    /// How long the certificates live that this cluster signs.
    pub fn certificate_lifetime(store: &Store) -> Duration {
        let said = Self::read(store).and_then(|c| c.certificate_lifetime_seconds);
        said.map_or(pki::CERTIFICATE_LIFETIME, Duration::from_secs)
    }

    /// As seeded; `None` before.
    pub fn read(store: &Store) -> Option<Self> {
        let found = store.sys_get(names::CLUSTER_CONFIG)?;
        serde_json::from_slice(&found.value)
            .map_err(|error| tracing::error!(%error, "the cluster's configuration is corrupt"))
            .ok()
    }
}

/// A member that joined, as the store keeps it under [`names::member`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// Raft id.
    pub id: u64,
    /// `ip:6443`
    pub api_address: String,
    /// `ip:2380`
    pub peer_address: String,
    /// It asked to be added with this id: a member that lost its log needs another one.
    pub used: bool,
}

impl MemberRecord {
    /// `None` if the stored value is corrupt.
    pub fn decode(value: &[u8]) -> Option<Self> {
        serde_json::from_slice(value).ok()
    }
}

/// A name that a machine joined with, as the store keeps it under [`names::registration`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// Of its agent's and its netd's public keys, the SHA-256, hex. Renewed certificates are for the same keys, so
    /// they tell the machine from one that had the name before. Empty: not known.
    #[serde(default)]
    pub keys: Vec<String>,
}

impl Registration {
    /// Who has joined under the name; `None`: nobody.
    pub fn read(store: &Store, node: &str) -> Option<Self> {
        serde_json::from_slice(&store.sys_get(&names::registration(node))?.value).ok()
    }

    /// The same, or who had it last, if it is free.
    pub fn last(store: &Store, node: &str) -> Option<Self> {
        let departed = || serde_json::from_slice(&store.sys_get(&names::departed(node))?.value).ok();
        Self::read(store, node).or_else(departed)
    }

    /// Is the key one of the machine that joined, as far as is known?
    pub fn has(&self, key: &str) -> bool {
        self.keys.is_empty() || self.keys.iter().any(|known| known == key)
    }

    /// Did the machine that asks with this certificate request join under the name?
    pub fn is_of(&self, csr: &str) -> bool {
        self.keys.is_empty() || pki::request_key(csr).is_ok_and(|key| self.has(&key))
    }
}

impl Bootstrap {
    /// Reads the file; `None` when there is none.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn load(path: &Path) -> Result<Option<Self>, FileError> {
        file::read(path, VERSION)
    }
}

/// JSON for the system keyspace.
pub fn to_json<T: Serialize>(value: &T) -> Result<Bytes, ApiError> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|e| ApiError::Internal(e.to_string()))
}
