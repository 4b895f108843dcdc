//! The gRPC API of a Trellis cluster: generated messages and services, mutual TLS, and a
//! [client](client::Connection) that fails over between the members of the control plane.
//!
//! # Example
//!
//! Run this with `cargo run -p trellis-proto --example list_pods`. An [`api::Object`] has its
//! Kubernetes JSON in the field `json`, and [`status::details`] reads the reason of an error.
//!
#![doc = concat!("```no_run\n", include_str!("../examples/list_pods.rs"), "```")]
#![forbid(unsafe_code)]
// Other systems have only the client.
#![cfg_attr(not(target_os = "linux"), allow(unused))]

pub mod pki;

/// The control plane's API (`trellis.api.v1`).
#[allow(missing_docs, clippy::all, rust_2018_idioms)]
pub mod api {
    tonic::include_proto!("trellis.api.v1");
}
/// What nodes and members observed about a Pod (`trellis.evidence.v1`).
#[allow(missing_docs, clippy::all, rust_2018_idioms)]
pub mod evidence {
    tonic::include_proto!("trellis.evidence.v1");
}
/// netd's unix sockets (`trellis.netd.v1`).
#[allow(missing_docs, clippy::all, rust_2018_idioms)]
pub mod netd {
    tonic::include_proto!("trellis.netd.v1");
}
/// Between members of the control plane (`trellis.peer.v1`).
#[allow(missing_docs, clippy::all, rust_2018_idioms)]
pub mod peer {
    tonic::include_proto!("trellis.peer.v1");
}

/// The encoded descriptors of all services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The metadata key with which netd names its node, to watch only the Pods that its NetworkPolicies depend on. A member
/// that applies this filter repeats the key in its response.
pub const POLICY_PEERS_METADATA: &str = "trellis-policy-peers";
/// Metadata of the reply to `NodeVolumes.Measure`: like `available_bytes`, for inodes. Absent if there is no limit.
pub const AVAILABLE_INODES_METADATA: &str = "trellis-available-inodes";
/// Metadata of the reply to `NodeVolumes.Measure`. Volumes with the same number share their available space.
pub const DEVICE_METADATA: &str = "trellis-device";
/// Request metadata of `Cluster.Status`: also commit a write that changes nothing. The reply has this key once for
/// its error, if any, and once for each member, link or disk that is known to be in the way.
pub const TEST_WRITE_METADATA: &str = "trellis-test-write-bin";
/// Request metadata of `ImageCatalog.Withdraw`: the one full name to withdraw, instead of all names of the image.
pub const IMAGE_NAME_METADATA: &str = "trellis-image-name";
/// The largest HTTP/2 frame on connections that carry volumes or images. Each frame costs a system call and a TCP
/// segment, and one of the default size just exceeds a TLS record.
pub const BULK_FRAME_BYTES: u32 = 512 << 10;
/// The most data in one message of an exec or a port-forward. With its headers, it fits the 64 KiB that rustls sends in
/// one system call.
pub const STREAM_CHUNK_BYTES: usize = 60 << 10;

pub mod address;
pub mod client;
pub mod csi;
pub mod disk_writer;
pub mod export;
pub mod file;
pub mod heartbeat;
pub mod identity;
#[cfg(target_os = "linux")]
pub mod log_fields;
pub mod monitoring;
pub mod node_config;
pub mod passphrase;
pub mod patience;
pub mod pod_link;
mod quota;
pub mod recovery;
pub mod renewal;
pub mod rotation;
pub mod round_trips;
#[cfg(target_os = "linux")]
pub mod server;
#[cfg(target_os = "linux")]
pub mod service;
pub mod status;
pub mod support;
pub mod text;
pub mod thread;
pub mod tls;
pub mod trash;
pub mod version;

/// Ports of the cluster.
pub mod ports {
    /// The API, every control-plane member.
    pub const API: u16 = 6443;
    /// Raft peers, every control-plane member.
    pub const PEER: u16 = 2380;
    /// The node agent: gRPC for members, and the kubelet's read-only paths for holders of a token.
    pub const AGENT: u16 = 10250;
    /// Gossip, UDP.
    pub const GOSSIP: u16 = 7946;
    /// netd's path probes, UDP, on the first address of each Pod CIDR.
    pub const PATH_PROBES: u16 = 7947;
    /// netd's DNS server, on the Pods' gateway address. Port 53 is left to the node's own resolver.
    pub const DNS_SERVER: u16 = 553;
    /// The control plane's metrics and health checks, on loopback by default.
    pub const CONTROL_PLANE_METRICS: u16 = 2381;
    /// The node agent's metrics and health checks, on loopback by default.
    pub const AGENT_METRICS: u16 = 10248;
    /// netd's metrics and health checks, on loopback by default.
    pub const NETD_METRICS: u16 = 10249;
    /// Metadata key of `Pods.PortForward` to an agent: connect to the Pod's address, and not to its loopback interface.
    pub const POD_ADDRESS_ONLY: &str = "trellis-pod-address-only";

    /// Whether Services and host ports must leave this port of a node's addresses alone, for every protocol.
    ///
    /// Reserving another port would break the Services that use it. [`DNS_SERVER`] needs no entry, because the whole
    /// gateway address is reserved. Nor do the tunnels' ports: netd exempts packets between nodes from NAT.
    #[must_use]
    pub const fn is_reserved(port: u16) -> bool {
        matches!(port, API | PEER | AGENT | GOSSIP)
    }

    /// Like [`is_reserved`], for loopback addresses, where the daemons also serve their metrics.
    #[must_use]
    pub const fn is_reserved_on_loopback(port: u16) -> bool {
        is_reserved(port) || matches!(port, CONTROL_PLANE_METRICS | AGENT_METRICS | NETD_METRICS)
    }

    #[test]
    fn the_reserved_ports_are_those_of_earlier_releases() {
        let reserved = |test: fn(u16) -> bool| (0..=u16::MAX).filter(|port| test(*port)).collect::<Vec<_>>();
        assert_eq!(reserved(is_reserved), [2380, 6443, 7946, 10250]);
        assert_eq!(reserved(is_reserved_on_loopback), [2380, 2381, 6443, 7946, 10248, 10249, 10250]);
    }
}
