//! The cluster's DNS server. Every node runs one for its own Pods.
//!
//! The engine writes Services into the [`zone`] as they change, and redirects the ClusterIP of
//! `kube-system/kube-dns` to the node's pod gateway on [`DNS_SERVER_PORT`]. That port is below 1024, so no
//! unprivileged process can take it while netd restarts. The server runs on its own thread. It shares only the zone's
//! lock with the engine, which holds it for one Service at a time.
//!
//! If that Service has a selector, its ready Pods get the queries instead.

mod cache;
mod clients;
mod forward;
#[cfg(test)]
mod forward_tests;
mod lookups;
mod resolvers;
mod respond;
mod server;
#[cfg(test)]
mod server_tests;
mod socket_store;
mod sync;
#[cfg(test)]
mod tests;
mod upstream;
mod wire;
pub mod zone;

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use ipnetwork::Ipv4Network;
use tokio::sync::watch;

pub use self::lookups::Lookups;
pub use self::resolvers::Resolvers;
use self::server::{Server, Sockets};
use self::zone::{Service, Zone};
use crate::state::ipam::Ipam;
use crate::subsystems::services::DNS_SERVER_PORT;

/// The delay between attempts to bind.
const BIND_RETRY: Duration = Duration::from_secs(1);

/// How long a stopping server waits for the node's resolvers. New queries wait for the next netd meanwhile.
const DRAIN_LIMIT: Duration = Duration::from_millis(500);

/// The zone, shared between the engine and the server.
#[derive(Clone, Debug, Default)]
pub struct SharedZone(Arc<RwLock<Zone>>);

impl SharedZone {
    /// Locks it for reading.
    pub fn read(&self) -> RwLockReadGuard<'_, Zone> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`Zone::set`].
    pub fn set(&self, namespace: &str, name: &str, service: Option<Service>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).set(namespace, name, service);
    }
}

/// Starts the server's thread. It listens while the node has a pod CIDR, and ends with that channel.
pub fn start(
    zone: SharedZone,
    resolvers: Resolvers,
    lookups: Lookups,
    pod_cidr: watch::Receiver<Option<Ipv4Network>>,
) -> io::Result<()> {
    spawn(zone, resolvers, lookups, pod_cidr, watch::channel(false).1).map(drop)
}

pub(crate) fn spawn(
    zone: SharedZone,
    resolvers: Resolvers,
    lookups: Lookups,
    pod_cidr: watch::Receiver<Option<Ipv4Network>>,
    may_store_sockets: watch::Receiver<bool>,
) -> io::Result<std::thread::JoinHandle<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (server, inherited) = (Server::new(zone, resolvers, lookups), socket_store::inherit()?);
    std::thread::Builder::new()
        .name("dns".into())
        .spawn(move || runtime.block_on(run(server, pod_cidr, inherited, may_store_sockets)))
}

async fn run(
    server: Arc<Server>,
    mut pod_cidr: watch::Receiver<Option<Ipv4Network>>,
    mut inherited: Vec<OwnedFd>,
    mut may_store_sockets: watch::Receiver<bool>,
) {
    loop {
        let current = *pod_cidr.borrow_and_update();
        let serve = async {
            let Some(cidr) = current else { return std::future::pending().await };
            let sockets = bind(cidr, std::mem::take(&mut inherited)).await;
            let descriptors = [sockets.udp.as_raw_fd(), sockets.tcp.as_raw_fd()];
            let store = async {
                // After a rollback, the stored sockets would keep an earlier netd from binding.
                if may_store_sockets.wait_for(|may| *may).await.is_ok()
                    && let Err(error) = socket_store::store(descriptors)
                {
                    tracing::warn!(%error, "cannot store the DNS sockets; queries will fail while netd restarts");
                }
                std::future::pending().await
            };
            tokio::select! {
                () = Arc::clone(&server).serve(sockets, cidr) => {}
                () = store => {}
            }
        };
        tokio::select! {
            () = serve => {}
            changed = pod_cidr.wait_for(|cidr| *cidr != current) => if changed.is_err() { break },
        }
    }
    // Each query that was read and not yet answered holds the server.
    let deadline = Instant::now() + DRAIN_LIMIT;
    while Arc::strong_count(&server) > 1 && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn bind(pod_cidr: Ipv4Network, inherited: Vec<OwnedFd>) -> Sockets {
    let address = SocketAddrV4::new(Ipam::new(pod_cidr).gateway(), DNS_SERVER_PORT);
    if let Some(sockets) = socket_store::adopt(inherited, address) {
        return sockets;
    }
    socket_store::clear();
    let mut attempts = 0_u32;
    loop {
        match Sockets::bind(address) {
            Ok(sockets) => return sockets,
            Err(error) if attempts.is_multiple_of(30) => tracing::error!(
                %address, %error,
                "cannot bind the DNS server, retrying; netd needs CAP_NET_BIND_SERVICE and the port must be free"
            ),
            Err(_) => {}
        }
        attempts = attempts.wrapping_add(1);
        tokio::time::sleep(BIND_RETRY).await;
    }
}
