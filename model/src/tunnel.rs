//! How Pod traffic travels between nodes: the cluster's mode, and the tunnel that each node publishes.
//!
//! Both are annotations on kinds that netd requires and saves, so it never has routes without knowing the mode.

use std::fmt;
use std::str::FromStr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

/// The Namespace that carries [`MODE_ANNOTATION`].
pub const MODE_NAMESPACE: &str = "kube-system";
/// Holds the cluster's [`Mode`]. The control plane copies it there from the cluster settings.
pub const MODE_ANNOTATION: &str = "trellis.dev/pod-network";
/// Holds a Node's [`NodeTunnel`] as JSON. Nodes of release 0.1 have none.
pub const NODE_ANNOTATION: &str = "trellis.dev/tunnel";
/// The largest value of [`NODE_ANNOTATION`].
pub const MAX_NODE_ANNOTATION_BYTES: usize = 1024;

/// The cluster's setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Direct routes to on-link nodes, VXLAN to the others.
    #[default]
    Auto,
    /// VXLAN to all nodes.
    Vxlan,
    /// WireGuard to all nodes, and no route to a node that lacks it.
    Wireguard,
}

/// The text names no [`Mode`].
#[derive(Debug, thiserror::Error)]
#[error("must be auto, vxlan or wireguard")]
pub struct UnknownMode;

impl Mode {
    /// The mode that the metadata of [`MODE_NAMESPACE`] names, if any.
    pub fn of(metadata: &ObjectMeta) -> Option<Self> {
        annotation(metadata, MODE_ANNOTATION)?.parse().ok()
    }
}

impl FromStr for Mode {
    type Err = UnknownMode;

    fn from_str(text: &str) -> Result<Self, UnknownMode> {
        [Self::Auto, Self::Vxlan, Self::Wireguard].into_iter().find(|mode| mode.to_string() == text).ok_or(UnknownMode)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Vxlan => "vxlan",
            Self::Wireguard => "wireguard",
        })
    }
}

/// A kind of tunnel device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Device {
    /// Unencrypted.
    Vxlan,
    /// Encrypted and authenticated.
    Wireguard,
}

impl Device {
    /// Both kinds.
    pub const ALL: [Self; 2] = [Self::Vxlan, Self::Wireguard];

    /// The name of its network interface.
    pub fn interface(self) -> &'static str {
        match self {
            Self::Vxlan => "trellis-vxlan",
            Self::Wireguard => "trellis-wg",
        }
    }

    /// Its UDP port.
    pub fn port(self) -> u16 {
        match self {
            Self::Vxlan => 4789,
            Self::Wireguard => 51820,
        }
    }

    /// The bytes that it adds to a packet on an IPv4 underlay.
    pub fn overhead(self) -> u32 {
        match self {
            Self::Vxlan => 50,
            Self::Wireguard => 60,
        }
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Vxlan => "VXLAN",
            Self::Wireguard => "WireGuard",
        })
    }
}

/// What a node's netd publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeTunnel {
    /// The device that is ready to receive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<Device>,
    /// Some node is not on-link from here, so the others must be ready to receive VXLAN.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub required: bool,
    /// The WireGuard public key, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    /// Why the node lacks the device that it needs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl NodeTunnel {
    /// What a Node's metadata says; `None` if it says nothing valid.
    pub fn of(metadata: &ObjectMeta) -> Option<Self> {
        serde_json::from_str(annotation(metadata, NODE_ANNOTATION)?).ok()
    }
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
