//! Shares 7946/udp with another program on the node, such as MetalLB's speaker.
//!
//! netd normally binds the port. If it is taken, or a Pod on the host network declares it, netd moves to an ephemeral
//! port for the rest of its run, and a table rewrites the port of its packets. Other nodes, of any release, and the
//! node's firewall see the same packets as before.

mod table;

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::{Notify, watch};
use trellis_proto::ports::GOSSIP;

pub(crate) use self::table::open_table;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Notifies `release` once a Pod has claimed the port.
pub(crate) async fn release_when_claimed(mut claimed: watch::Receiver<bool>, release: Arc<Notify>) {
    if claimed.wait_for(|claimed| *claimed).await.is_ok() {
        release.notify_one();
    }
}

/// The gossip socket and its table.
pub(crate) struct GossipPort {
    local: SocketAddrV4,
    socket: watch::Sender<Arc<UdpSocket>>,
}

impl GossipPort {
    pub(crate) async fn bind(address: Ipv4Addr) -> io::Result<Self> {
        let (local, socket) = match open(address, GOSSIP).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => open(address, 0).await?,
            opened => opened?,
        };
        Ok(Self { local, socket: watch::Sender::new(socket) })
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Arc<UdpSocket>> {
        self.socket.subscribe()
    }

    /// Repairs the table after each `drift`, and removes it when netd stops.
    pub(crate) async fn run(
        mut self,
        release: Arc<Notify>,
        mut drift: watch::Receiver<()>,
        mut ending: watch::Receiver<bool>,
    ) {
        let (mut must_release, mut has_failed) = (false, false);
        loop {
            tokio::select! {
                () = release.notified() => must_release = true,
                Ok(()) = drift.changed() => {}
                () = tokio::time::sleep(RETRY_DELAY), if has_failed => {}
                _ = ending.changed() => break,
            }
            let result = self.sync(must_release).await;
            has_failed = result.inspect_err(|error| tracing::error!(%error, "cannot share the gossip port")).is_err();
        }
        if let Err(error) = sync_table(SocketAddrV4::new(*self.local.ip(), GOSSIP)).await {
            tracing::error!(%error, "cannot remove the rules for the gossip port");
        }
    }

    async fn sync(&mut self, must_release: bool) -> io::Result<()> {
        if !must_release || self.local.port() != GOSSIP {
            return sync_table(self.local).await;
        }
        let (local, socket) = open(*self.local.ip(), 0).await?;
        self.local = local;
        self.socket.send_replace(socket);
        Ok(())
    }
}

async fn open(address: Ipv4Addr, port: u16) -> io::Result<(SocketAddrV4, Arc<UdpSocket>)> {
    let socket = UdpSocket::bind((address, port)).await?;
    let local = SocketAddrV4::new(address, socket.local_addr()?.port());
    sync_table(local).await?;
    if port != GOSSIP {
        tracing::info!(socket = %local, "sharing port {GOSSIP}/udp with another program");
    }
    Ok((local, Arc::new(socket)))
}

/// On another thread, because gossip must not wait for the engine's transactions.
async fn sync_table(socket: SocketAddrV4) -> io::Result<()> {
    tokio::task::spawn_blocking(move || table::sync(socket)).await?.map_err(io::Error::other)
}
