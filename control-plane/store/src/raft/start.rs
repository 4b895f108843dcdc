//! Starting a member: open its folder, run raft, serve, keep house.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::config::Tuning;
use super::consensus::{Consensus, Inner, RaftHandle};
use super::disk::Disk;
use super::log::LogStore;
use super::machine::Machine;
use super::network::{Dialer, Network, Peers};
use super::server::{self, PeerServices};
use super::snapshots::Snapshots;
use super::types::{LeaderHooks, Leadership};
use super::{leader, membership, proposer, reads, space, upkeep};
use crate::Store;

/// What a member is started with.
pub struct Options {
    /// This member's id.
    pub id: u64,
    /// For openraft's messages.
    pub cluster_name: String,
    /// Folder of log and snapshots; nobody else may use it.
    pub data_dir: PathBuf,
    /// The disk; [`RealDisk`](super::disk::RealDisk) outside tests.
    pub disk: Arc<dyn Disk>,
    /// Makes connections to other members.
    pub dialer: Arc<dyn Dialer>,
    /// What only the leader's memory knows.
    pub hooks: Arc<dyn LeaderHooks>,
    /// Timings and sizes.
    pub tuning: Tuning,
}

/// Why a member does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its data cannot be read.
    #[error("member {id} cannot open its data in {}: {source}", dir.display())]
    Data {
        /// The member.
        id: u64,
        /// Its folder.
        dir: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The timings make no sense.
    #[error("invalid Raft settings: {0}")]
    Config(#[from] openraft::ConfigError),
    /// Raft refuses its stored state.
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

impl StartError {
    /// Whether the log or the snapshot is corrupt. Files that a newer release wrote are not.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Data { source, .. } if source.kind() == io::ErrorKind::InvalidData)
    }
}

/// What a member's folder holds.
pub(super) struct Opened {
    pub lock: Box<dyn Send + Sync>,
    pub log: LogStore,
    pub snapshots: Arc<Snapshots>,
}

impl Opened {
    /// Reads and checks all files. Damage is reported as `InvalidData`.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: &Path, tuning: &Tuning) -> io::Result<Self> {
        disk.create_dir(dir)?;
        let lock = disk.lock(dir)?;
        let snapshots = Snapshots::open(disk.clone(), &dir.join("snapshots"))?;
        let covered = snapshots.verify()?;
        let log = LogStore::open(disk, &dir.join("log"), tuning)?;
        if let Some(purged) = log.purged().filter(|purged| Some(*purged) > covered) {
            let text = format!("the snapshot that holds the Raft log up to entry {} is missing", purged.index);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        Ok(Self { lock, log, snapshots })
    }
}

async fn open(options: &Options) -> Result<Opened, StartError> {
    let (disk, tuning, dir) = (options.disk.clone(), options.tuning.clone(), options.data_dir.clone());
    let open = move || Opened::open(disk, &dir, &tuning);
    let opened = tokio::task::spawn_blocking(open).await;
    let opened = opened.map_err(io::Error::other).and_then(|o| o);
    opened.map_err(|source| StartError::Data { id: options.id, dir: options.data_dir.clone(), source })
}

/// Starts a member from what its folder holds. With an empty folder it waits to be added to a
/// cluster, or for [`Consensus::bootstrap`]. The services are to be served on its peer address.
pub async fn start(options: Options, store: Store) -> Result<(Consensus, PeerServices), StartError> {
    let Opened { lock, log, snapshots } = open(&options).await?;
    let blank = Arc::new(AtomicBool::new(log.is_blank()));
    let machine = Machine::new(store.clone(), snapshots.clone(), options.tuning.snapshot_retry);
    let applied = machine.applied();
    let mut peers = Peers::new(options.dialer);
    peers.withhold_replies = options.tuning.withhold_replies;
    let network = Network { peers: peers.clone() };
    let config = options.tuning.raft_config(&options.cluster_name)?;
    let refused = |e: &dyn std::fmt::Display| StartError::Raft(e.to_string());
    let raft = RaftHandle::new(options.id, config, network, log.clone(), machine).await.map_err(|e| refused(&e))?;
    let (tell_leadership, leadership) = watch::channel(Leadership::default());
    let following = leader::follow(raft.clone(), options.id, applied.clone(), tell_leadership);
    let inner = Arc::new(Inner::new(
        options.id,
        store.clone(),
        raft.clone(),
        (peers, options.hooks, options.tuning.clone()),
        (leadership, applied),
        lock,
        log.space().clone(),
    ));
    let stop = inner.stopped.clone();
    let (proposals, proposed) = mpsc::channel(proposer::QUEUE);
    let (barriers, asked) = mpsc::channel(reads::QUEUE);
    run(&stop, Box::pin(proposer::run(inner.clone(), proposed)));
    run(&stop, Box::pin(reads::run(inner.clone(), asked)));
    run(&stop, Box::pin(leader::hear_news(inner.clone())));
    run(&stop, Box::pin(membership::see_through(inner.clone())));
    run(&stop, Box::pin(server::catch_up(raft.clone(), blank.clone())));
    inner.space.check();
    run(&stop, Box::pin(space::monitor(inner.space.clone())));
    run(&stop, Box::pin(space::step_down_when_full(inner.clone())));
    run(&stop, Box::pin(space::monitor_quorum(inner.clone())));
    let upkeep = upkeep::run(raft.clone(), log, store, options.tuning, inner.peers.clone());
    run(&stop, Box::pin(upkeep));
    tokio::spawn(async move {
        following.await;
        // Raft ended by itself: its disk failed. Nothing here can go on.
        stop.cancel();
    });
    if raft.voter_ids().eq([options.id]) {
        // Nobody else to wait for.
        raft.trigger().elect(false).await.map_err(|e| refused(&e))?;
    }
    let services = PeerServices::new(raft, snapshots, inner.clone(), blank);
    Ok((Consensus::new(inner, proposals, barriers), services))
}

fn run(stop: &CancellationToken, task: BoxFuture<'static, ()>) {
    let stop = stop.clone();
    tokio::spawn(async move { stop.run_until_cancelled(task).await });
}
