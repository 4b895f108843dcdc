//! Starting a member: open its folder, run raft, serve, keep house.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::config::Tuning;
use super::consensus::{Consensus, Inner, RaftHandle};
use super::disk::Disk;
use super::election::{self, Election};
use super::log::LogStore;
use super::machine::Machine;
use super::network::{Dialer, Network, Peers};
use super::server::{self, PeerServices};
use super::snapshots::Snapshots;
use super::threads::{Runtimes, Threads};
use super::types::{LeaderHooks, Leadership};
use super::{addresses, leader, membership, progress, proposer, reads, round_trips, space, upkeep};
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
///
/// The member has threads of its own. They end with [`Consensus::shutdown`], or with the caller's runtime.
pub async fn start(options: Options, store: Store) -> Result<(Consensus, PeerServices), StartError> {
    let failed = |error: &dyn std::fmt::Display| StartError::Raft(format!("cannot run its threads: {error}"));
    let threads = Threads::start().await.map_err(|error| failed(&error))?;
    let runtimes = threads.runtimes();
    let starting = runtimes.raft.spawn(start_on_raft_thread(options, store, runtimes.clone(), Handle::current()));
    let (consensus, services) = starting.await.map_err(|error| failed(&error))??;
    let shut_down = consensus.inner.shut_down.clone();
    tokio::spawn(async move {
        shut_down.cancelled().await;
        drop(threads);
    });
    Ok((consensus, services))
}

async fn start_on_raft_thread(
    options: Options,
    store: Store,
    runtimes: Runtimes,
    api_runtime: Handle,
) -> Result<(Consensus, PeerServices), StartError> {
    let Opened { lock, log, snapshots } = open(&options).await?;
    let log = log.purging_in_background();
    let blank = Arc::new(AtomicBool::new(log.is_blank()));
    let machine = Machine::new(store.clone(), snapshots.clone(), options.tuning.snapshot_retry);
    let machine = machine.applying_on(runtimes.apply.clone());
    let (applied, lockout) = (machine.applied(), machine.lockout());
    let peers = Peers::new(options.dialer);
    let network = Network { peers: peers.clone() };
    let config = options.tuning.raft_config(&options.cluster_name)?;
    let refused = |e: &dyn std::fmt::Display| StartError::Raft(e.to_string());
    let raft = RaftHandle::new(options.id, config, network, log.clone(), machine).await.map_err(|e| refused(&e))?;
    let (tell_leadership, leadership) = watch::channel(Leadership::default());
    let (tell_membership, membership) =
        watch::channel(raft.server_metrics().borrow_watched().membership_config.clone());
    let following = leader::follow(raft.clone(), options.id, applied.clone(), tell_leadership, tell_membership);
    let inner = Arc::new(Inner {
        id: options.id,
        store: store.clone(),
        raft: raft.clone(),
        peers,
        hooks: options.hooks,
        tuning: options.tuning.clone(),
        leadership,
        membership,
        applied,
        changing: Mutex::new(()),
        advertised: Default::default(),
        space: log.space().clone(),
        sync_times: log.sync_times.clone(),
        locked_out: CancellationToken::new(),
        stopped: CancellationToken::new(),
        heard: Instant::now().into(),
        files: Some((log.clone(), lock)).into(),
        lockout,
        election: Election::new(&options.tuning),
        round_trips: Default::default(),
        runtimes,
        shut_down: CancellationToken::new(),
    });
    let stop = inner.stopped.clone();
    let [api, others] = [&api_runtime, &inner.runtimes.raft].map(|runtime| {
        let (queue, proposed) = proposer::queue();
        runtime.spawn(stop.clone().run_until_cancelled_owned(proposer::run(inner.clone(), proposed)));
        queue
    });
    let proposals = proposer::Queues { api_runtime: api_runtime.id(), api, others };
    let (barriers, asked) = mpsc::channel(reads::QUEUE);
    run(&stop, Box::pin(addresses::follow_membership(inner.clone())));
    run(&stop, Box::pin(reads::run(inner.clone(), asked)));
    run(&stop, Box::pin(leader::hear_news(inner.clone())));
    run(&stop, Box::pin(membership::see_through(inner.clone())));
    run(&stop, Box::pin(server::catch_up(raft.clone(), blank.clone())));
    inner.space.check();
    run(&stop, Box::pin(space::monitor(inner.space.clone())));
    run(&stop, Box::pin(space::step_down_when_full(inner.clone())));
    run(&stop, Box::pin(space::monitor_quorum(inner.clone())));
    run(&stop, Box::pin(progress::run(inner.clone())));
    run(&stop, Box::pin(round_trips::run(inner.clone())));
    let upkeep = upkeep::run(raft.clone(), log, snapshots.clone(), store, options.tuning, inner.peers.clone());
    inner.runtimes.apply.spawn(stop.clone().run_until_cancelled_owned(upkeep));
    tokio::spawn(async move {
        following.await;
        // Raft ended by itself: its disk failed. Nothing here can go on.
        stop.cancel();
    });
    if raft.voter_ids().eq([options.id]) {
        // Nobody else to wait for.
        raft.trigger().elect(false).await.map_err(|e| refused(&e))?;
    }
    run(&inner.stopped, Box::pin(election::run(inner.clone())));
    run(&inner.stopped, Box::pin(election::send_heartbeats(inner.clone())));
    let services = PeerServices::new(raft, snapshots, inner.clone(), blank);
    Ok((Consensus::new(inner, proposals, barriers), services))
}

fn run(stop: &CancellationToken, task: BoxFuture<'static, ()>) {
    let stop = stop.clone();
    tokio::spawn(async move { stop.run_until_cancelled(task).await });
}
