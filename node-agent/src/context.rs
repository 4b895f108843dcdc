//! What the Pods' workers, the server and the background loops share.
pub(crate) mod transfers;

use crate::{
    admission::Admission,
    api::{
        node::{Machine, NodeIpv6},
        refs::RefCache,
        services::ServiceCache,
    },
    pressure::Pressure,
    runtime::{
        cluster_dns::LastDnsAddress,
        netd::{Netd, NetdIpv6},
        program::ShimProgram,
        spec::env::Facts,
        warmth::Warmth,
    },
    state::{clock::Clock, registry::Registry},
    volume,
};
use k8s_openapi::api::core::v1::Pod;
use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::{Notify, Semaphore};
use trellis_client::node::Recorder;
use trellis_image::ImageStore;
use trellis_pod_machine::{event::Now, status};
use trellis_proto::client::Connection;

/// Sandboxes and containers made at once: beyond this they only take CPU from each other.
pub(crate) const STARTS_AT_ONCE: usize = 8;

/// The configuration, clients and caches of a running agent.
#[derive(Debug)]
pub struct Context {
    /// The control plane.
    pub conn: Connection,
    /// Confirms fenced Pods.
    pub heartbeat: trellis_proto::heartbeat::Heartbeat,
    /// netd.
    pub netd: Netd,
    pub(crate) cni: trellis_cni::Runtime,
    /// Images.
    pub images: ImageStore,
    /// Copies of images from and to other nodes.
    pub sharing: Arc<trellis_image_sharing::Sharing>,
    /// ConfigMaps and Secrets.
    pub refs: Arc<RefCache>,
    /// CSI drivers and their volumes.
    pub csi: Arc<volume::csi::Csi>,
    pub(crate) kubelet: volume::kubelet::KubeletPods,
    /// Device plugins and their devices.
    pub devices: Arc<trellis_devices::Manager>,
    /// Services.
    pub services: Arc<ServiceCache>,
    /// Events.
    pub recorder: Recorder,
    /// For the server.
    pub registry: Arc<Registry>,
    /// The CAs and the token key that Pods' volumes must show.
    pub projected: tokio::sync::watch::Sender<Arc<crate::api::keys::Projected>>,
    /// The node's name.
    pub node_name: String,
    /// The node's address.
    pub host_ip: String,
    pub(crate) host_ipv6: tokio::sync::watch::Sender<NodeIpv6>,
    pub(crate) netd_ipv6: tokio::sync::watch::Sender<NetdIpv6>,
    /// Which new Pods may run here.
    pub admission: Admission,
    pub(crate) user_namespaces: crate::runtime::userns::Mode,
    /// The machine.
    pub machine: Machine,
    /// Its memory, and what it is short of.
    pub pressure: Arc<Pressure>,
    /// `/var/lib/trellis/node-agent`
    pub data_dir: PathBuf,
    /// `/run/trellis`
    pub run_dir: PathBuf,
    /// `/var/log`, unless it is turned off.
    pub(crate) log_dir: Option<PathBuf>,
    /// The shim's program.
    pub shim_program: ShimProgram,
    /// What the Pods' cgroups are below: "own", "/" or a path.
    pub cgroup_root: String,
    /// The nameservers of `--cluster-dns`, which replace netd's.
    pub cluster_dns: Vec<String>,
    /// netd's nameserver.
    pub last_dns_address: LastDnsAddress,
    /// Keeps cgroups ready for what is started.
    pub warmth: Warmth,
    /// Bounds what is started at once.
    pub starts: Semaphore,
    /// Told when images were imported.
    pub imported: Notify,
    /// Time.
    pub clock: Clock,
}

impl Context {
    /// Where a Pod's shim has its folder.
    pub(crate) fn shim_dir(&self, uid: &str) -> PathBuf {
        self.run_dir.join("shims").join(uid)
    }

    /// Both clocks.
    pub fn now(&self) -> Now {
        self.clock.now()
    }

    /// A machine's deadline as an instant.
    pub(crate) fn instant(&self, at: Duration) -> Instant {
        self.clock.instant(at)
    }

    /// The Pod's `status.hostIPs`. It keeps the IPv6 address that it has once it has finished, and until the agent has
    /// read its Node.
    pub(crate) fn host_ips(&self, pod: &Pod) -> Vec<String> {
        let known = *self.host_ipv6.borrow();
        let ipv6 = if known == NodeIpv6::Unknown || status::is_terminal(pod) {
            status::host_ipv6(pod)
        } else {
            known.address().map(|address| address.to_string())
        };
        [self.host_ip.clone()].into_iter().chain(ipv6).collect()
    }

    /// What env and volumes may ask about node and Pod.
    pub(crate) fn facts(&self, pod: &Pod, pod_ips: &[String]) -> Facts {
        Facts {
            node_name: self.node_name.clone(),
            host_ips: self.host_ips(pod),
            pod_ips: pod_ips.to_vec(),
            service_variables: Vec::new(),
            allocatable_cpu_milli: self.machine.cpus * 1000,
            allocatable_storage_bytes: i64::try_from(self.machine.disk_bytes / 1024 * 1024).unwrap_or(i64::MAX),
            allocatable_memory_bytes: i64::try_from(self.pressure.memory().allocatable_bytes).unwrap_or(i64::MAX),
        }
    }
}
