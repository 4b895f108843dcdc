//! One member, started and stopped: this wires the rooms together and decides nothing else.
//!
//! ```text
//! files → id → Raft (2380) → [bootstrap] → feature level → API (6443, unix socket) → READY
//!       → beside it: controllers, gossip, renewal, node.json, and asking to be a member
//! ```
//!
//! The API has the caller's runtime. Raft, applying the log, the nodes' heartbeats and the controllers each have a thread.

mod addresses;
mod apart;
mod heartbeats;
mod hold;
mod http_server;
mod identity;
mod keys;
mod monitor;
mod old_data;
mod peers;
mod rebuild;
mod servers;
mod serving_names;
mod startup;
mod tasks;
mod tree;
mod upkeep;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use ipnetwork::IpNetwork;
use tokio_util::sync::CancellationToken;
use trellis_apiserver::audit::Auditor;
use trellis_apiserver::cluster_config::ClusterConfig;
use trellis_apiserver::ops::Ops;
use trellis_apiserver::seed::seed;
use trellis_base::agents::Agents;
use trellis_controllers::controllers::api_service::ApiServerSource;
use trellis_controllers::controllers::root_ca::RootCaSource;
use trellis_controllers::controllers::{self, PodRange};
use trellis_controllers::leader::{self, Controllers};
use trellis_controllers::nodes::{NodeRegistry, SharedGossip, presence};
use trellis_controllers::reconcile::{AdmittedWriter, Polled};
use trellis_management::aggregation::Aggregator;
use trellis_management::outbound;
use trellis_management::samples::sample_source;
use trellis_proto::file::FileError;
use trellis_proto::service::{ALIVE, Watchdog, notify};
use trellis_proto::tls::{ClientTls, TlsError};
use trellis_storage::backup;
use trellis_storage::backup::scheduled::Scheduler;
use trellis_store::Store;
use trellis_store::raft::disk::RealDisk;
use trellis_store::raft::{Consensus, Member, Options, StartError, TlsDialer};
use trellis_transport::grpc::cluster::locator::LocatorService;

use self::tasks::Tasks;
use crate::config::{ConfigError, Settings};

/// Leadership moves in milliseconds; who cannot take it within this time will win an election.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(2);
/// A watch never ends by itself: calls get this long to end when the member stops.
const END_WITHIN: Duration = Duration::from_millis(500);
/// The controllers let go of their thread every few milliseconds; this is a third of the unit's watchdog time.
const PULSE_WITHIN: Duration = Duration::from_secs(10);
/// A single member raises the feature level with one write to its own disk.
const RAISE_WITHIN: Duration = Duration::from_secs(20);
/// Between two tries to seed a cluster.
const SEED_PAUSE: Duration = Duration::from_millis(200);
/// How often a member looks whether the cluster is seeded.
const SEEDED_LOOK: Duration = Duration::from_millis(20);

/// Why a member does not run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Its files.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Its certificates.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Its encryption keys.
    #[error(transparent)]
    Keys(#[from] trellis_proto::rotation::KeyFileError),
    /// Raft.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Its own record of its id.
    #[error(transparent)]
    Record(#[from] FileError),
    /// A port or socket.
    #[error("cannot listen on {at}: {source}")]
    Listen {
        /// Where.
        at: String,
        /// What the system said.
        source: std::io::Error,
    },
    /// An address in node.json.
    #[error("node.json: {0:?} is not IP:PORT")]
    Address(String),
    /// Reflection's descriptors.
    #[error("gRPC reflection: {0}")]
    Reflection(String),
    /// A thread.
    #[error("cannot start a thread: {0}; raise this process's limit of tasks")]
    Thread(#[source] std::io::Error),
    /// Raft stopped before the member served, with its reason.
    #[error("Raft stopped unexpectedly: {}", .0.as_deref().unwrap_or("see the log"))]
    RaftStopped(Option<String>),
    /// Told to stop, or due for a restart, before it ran.
    #[error("stopped before it was ready")]
    Stopped,
}

/// A running member.
#[derive(Debug)]
pub struct Running {
    /// Raft.
    pub consensus: Consensus,
    /// The operations.
    pub ops: Ops,
    tasks: Tasks,
    servers: CancellationToken,
    controllers: apart::Pulse,
    heartbeats: heartbeats::Heartbeats,
    settings: Settings,
}

/// Starts a member and answers once it serves; `stop` ends its attempts to do so.
///
/// # Errors
/// [`RunError`].
pub async fn start(mut settings: Settings, stop: CancellationToken) -> Result<Running, RunError> {
    let me = settings.me()?.clone();
    let (registry, gossip) = (NodeRegistry::new(), SharedGossip::new());
    let options = |settings: &Settings, id| {
        Ok(Options {
            id,
            cluster_name: settings.node.cluster_name.clone(),
            data_dir: settings.data_dir.join("raft"),
            disk: Arc::new(RealDisk),
            dialer: Arc::new(TlsDialer(ClientTls::to_member(&settings.credentials)?)),
            hooks: Arc::new(registry.clone()),
            tuning: settings.tuning.clone(),
        })
    };
    let started = stop.run_until_cancelled(startup::start_raft(&mut settings, options)).await;
    let (identity, consensus, peers) = started.ok_or(RunError::Stopped)??;
    let ops = Ops::new(Arc::new(consensus.clone()), keys::sealer(&settings)?);
    let servers = CancellationToken::new();
    let mut tasks = Tasks::default();
    let port = |text: &str| {
        let parsed = text.parse::<SocketAddr>().map_err(|_| RunError::Address(text.to_owned()));
        parsed.map(|a| SocketAddr::new(settings.listen, a.port()))
    };
    let peer_at = port(&me.peer_address)?;
    let member = Member {
        id: identity.id,
        name: me.name.clone(),
        api_address: me.api_address.clone(),
        peer_address: me.peer_address.clone(),
    };
    let locator = LocatorService::new(member.clone(), consensus.clone(), settings.credentials.clone());
    let services = peers::Services { raft: peers, locator: locator.clone() };
    if let Some(holding) = hold::requested(settings.data_dir.clone(), consensus.clone(), ops.clone()) {
        tasks.spawn(servers.clone().run_until_cancelled_owned(holding).map(drop));
    }
    peers::serve(&settings, peer_at, services, &consensus, &ops, &servers, &mut tasks).await?;
    let following = addresses::follow(settings.clone(), consensus.clone(), ops.clone(), locator);
    tasks.spawn(servers.clone().run_until_cancelled_owned(following).map(drop));
    // Seeded, it has no bootstrap.json any more: an empty log is then a lost one.
    if identity.bootstrap
        && settings.bootstrap.is_some()
        && !consensus.is_initialized().await
        && let Err(error) = consensus.bootstrap(member).await
    {
        tracing::warn!(%error, "creating the cluster");
    }
    negotiate_feature_level(&settings, identity, &consensus, &servers, &mut tasks).await;
    if let Err(error) = Box::pin(old_data::until_raised(&settings, &consensus, &ops, &stop)).await {
        servers.cancel();
        tasks.shutdown().await;
        consensus.shutdown().await;
        return Err(error);
    }
    let api_at = port(&me.api_address)?;
    let heartbeats = heartbeats::Heartbeats::start(&settings, &consensus, &ops, &servers).await?;
    heartbeats.observe_nodes(&settings, &consensus, &registry, &gossip);
    let auditor = servers::serve_api(&settings, api_at, &consensus, &ops, &heartbeats, &servers, &mut tasks).await?;
    let controllers = beside(&settings, &consensus, &ops, registry, gossip, &servers, &mut tasks)?;
    let backups = backup_scheduler(&settings, &consensus, &ops, auditor);
    // The future is large, and an unoptimized build copies it on the stack for each wrapper.
    tasks.spawn(servers.clone().run_until_cancelled_owned(Box::pin(backups.run())).map(drop));
    tracing::info!(id = identity.id, api = %api_at, peers = %peer_at, "serving");
    Ok(Running { consensus, ops, tasks, servers, controllers, heartbeats, settings })
}

/// Starts the negotiation. A cluster's only member also waits for its result, so that a new cluster serves every kind
/// from its first request.
async fn negotiate_feature_level(
    settings: &Settings,
    identity: identity::Identity,
    consensus: &Consensus,
    stop: &CancellationToken,
    tasks: &mut Tasks,
) {
    let (s, c, stop) = (settings.clone(), consensus.clone(), stop.clone());
    tasks.spawn(async move {
        let recording = identity::record_feature_level(&s, identity, c.store());
        stop.run_until_cancelled(async { tokio::join!(c.negotiate_feature_level(), recording) }).await;
    });
    if !consensus.members().iter().map(|m| m.member.id).eq([identity.id]) {
        return;
    }
    // A hold is known only once the log has been applied.
    if let Err(error) = consensus.read_barrier().await {
        tracing::debug!(%error, "the log has not been applied yet");
    }
    if !consensus.is_held() {
        let mut levels = consensus.store().watch_feature_level();
        let raised = levels.wait_for(|level| *level >= settings.tuning.feature_level);
        if tokio::time::timeout(RAISE_WITHIN, raised).await.is_err() {
            tracing::warn!("the feature level has not been raised yet; new kinds are refused until it is");
        }
    }
}

/// What runs beside the servers. Answers the pulse of the controllers' thread.
fn beside(
    settings: &Settings,
    consensus: &Consensus,
    ops: &Ops,
    registry: NodeRegistry,
    gossip: SharedGossip,
    stop: &CancellationToken,
    tasks: &mut Tasks,
) -> Result<apart::Pulse, RunError> {
    let controllers = Controllers {
        store: ops.store().clone(),
        writer: Arc::new(AdmittedWriter::new(Arc::new(consensus.clone()), ops.admission().clone())),
        leadership: consensus.leadership(),
        registry,
        gossip: gossip.clone(),
    };
    // It has its own connections, and reads availability from the APIServices that the API's aggregator probes.
    let adapters = Aggregator::new(ops.clone(), outbound::Dialer::new(settings.credentials.clone(), stop.clone()));
    let samples = sample_source(Agents::new(ops.clone(), settings.credentials.clone()), adapters);
    let root_ca = RootCaSource { store: ops.store().clone(), pem: settings.credentials.ca_pem().into() };
    let api_servers = ApiServerSource::new(consensus.clone());
    let store = ops.store().clone();
    let front_proxy = Polled(move || controllers::extension_auth::FrontProxy::read(&store));
    let built_in =
        Polled(|| controllers::local_api_services::BuiltInVersions(trellis_transport::rest::built_in_versions()));
    let ended = stop.clone();
    let controlling = async move {
        // They read the cluster's pod CIDRs when they begin to lead.
        let seeded = until_seeded(controllers.store.clone());
        if ended.clone().run_until_cancelled(seeded).await.is_some() {
            leader::run_with_inputs(
                controllers,
                vec![
                    Box::new(samples),
                    Box::new(root_ca),
                    Box::new(api_servers),
                    Box::new(front_proxy),
                    Box::new(built_in),
                ],
                controllers_config,
                ended,
            )
            .await;
        }
    };
    let (controlling, pulse) = apart::start("controllers", controlling).map_err(RunError::Thread)?;
    tasks.spawn(controlling);
    tasks.spawn(presence::run(consensus.clone(), gossip, stop.clone()));
    let (s, c, o) = (settings.clone(), consensus.clone(), ops.clone());
    let all = stop.clone();
    tasks.spawn(async move {
        let seeding = seed_when_leading(&s, &c, &o);
        let renewing = upkeep::renew_certificate(&s, &o);
        let rotating = keys::follow(&s, &c, &o);
        let telling = upkeep::keep_node_json(&s, &c);
        let asking = upkeep::stay_a_member(&s, &c);
        tokio::select! {
            _ = async { tokio::join!(seeding, renewing, rotating, telling, asking) } => {}
            () = all.cancelled() => {}
        }
    });
    Ok(pulse)
}

fn backup_scheduler(settings: &Settings, consensus: &Consensus, ops: &Ops, auditor: Option<Auditor>) -> Scheduler {
    let (credentials, gossip_key) = (settings.credentials.clone(), settings.gossip_key.clone());
    Scheduler {
        source: backup::Source { ops: ops.clone(), credentials, gossip_key },
        auditor,
        consensus: consensus.clone(),
        member: settings.node.node_name.clone(),
        data_dir: settings.data_dir.clone(),
    }
}

/// Waits for the cluster's own facts: seconds on the first leader, moments on a member that joins.
async fn until_seeded(store: Store) {
    while ClusterConfig::read(&store).is_none() {
        tokio::time::sleep(SEEDED_LOOK).await;
    }
}

fn controllers_config(store: &Store) -> controllers::Config {
    let cluster = ClusterConfig::read(store);
    let mut config = controllers::Config::default();
    for text in cluster.iter().flat_map(|c| &c.pod_cidrs) {
        let prefix = cluster.as_ref().map_or(0, |c| c.node_prefix);
        let range = text
            .parse::<IpNetwork>()
            .map_err(|e| e.to_string())
            .and_then(|cidr| PodRange::new(cidr, prefix).map_err(|e| e.to_string()));
        match range {
            Ok(range) => config.pod_ranges.push(range),
            Err(error) => tracing::error!(cidr = text, error, "ignoring a pod CIDR"),
        }
    }
    config
}

/// The first leader writes what `cluster init` left, once.
async fn seed_when_leading(settings: &Settings, consensus: &Consensus, ops: &Ops) {
    let Some(bootstrap) = &settings.bootstrap else { return };
    let mut leadership = consensus.leadership();
    loop {
        if leadership.wait_for(|l| l.is_leader).await.is_err() {
            return;
        }
        match seed(ops, bootstrap, &settings.node).await {
            Ok(true) => tracing::info!(cluster = bootstrap.cluster_name, "seeded the cluster"),
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%error, "seeding the cluster");
                tokio::time::sleep(SEED_PAUSE).await;
                continue;
            }
        }
        // Once this member has lost its log, it must not make a second cluster of this name.
        let file = settings.config_dir.join("bootstrap.json");
        let done = settings.config_dir.join("bootstrap.json.done");
        if let Err(error) = std::fs::rename(&file, &done).and_then(|()| rebuild::sync(&settings.config_dir))
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(file = %file.display(), %error, "the cluster is seeded: remove this file");
        }
        return;
    }
}

impl Running {
    /// Ends when Raft has stopped by itself: its disk failed, the process should end.
    pub async fn failed(&self) {
        self.consensus.stopped().await;
    }

    /// Returns when the process must stop and be started again: for a recovery or restore, or because it is locked out.
    pub async fn restart_needed(&self) {
        startup::restart_needed(&self.settings, &self.consensus).await;
    }

    /// Tells the service manager's watchdog of life, as often as it asks and both Raft's own loop
    /// and the controllers' thread answer. Never ends.
    pub(crate) async fn tell_alive(&self) {
        let mut watchdog = Watchdog::from_env();
        loop {
            watchdog.due().await;
            // A question that goes through the loop which appends, votes and applies.
            self.consensus.responsive().await;
            match tokio::time::timeout(PULSE_WITHIN, self.controllers.beats()).await {
                Ok(true) => notify(ALIVE),
                _ => tracing::error!("the controller thread is not responding; skipping the systemd watchdog ping"),
            }
        }
    }

    /// Hands leadership over and stops.
    pub async fn shutdown(mut self) {
        if let Some(to) = successor(&self.consensus) {
            let handing = self.consensus.transfer_leader(to);
            match tokio::time::timeout(HAND_OVER_WITHIN, handing).await {
                Ok(Ok(())) => tracing::info!(to, "handed leadership over"),
                Ok(Err(error)) => tracing::warn!(to, %error, "leadership was not transferred"),
                Err(_) => tracing::warn!(to, "leadership was not transferred in time"),
            }
        }
        self.servers.cancel();
        let ending = self.tasks.join();
        if tokio::time::timeout(END_WITHIN, ending).await.is_err() {
            self.tasks.shutdown().await;
        }
        self.heartbeats.stop().await;
        self.consensus.shutdown().await;
    }
}

/// Whom a leader hands over to before it stops.
fn successor(consensus: &Consensus) -> Option<u64> {
    if !consensus.leadership().borrow().is_leader {
        return None;
    }
    let members = consensus.members();
    let others = members.into_iter().filter(|m| m.voter && !m.leader);
    let alive = others.filter(|m| m.silent_millis.is_none_or(|s| s < 1_000));
    alive.max_by_key(|m| m.matched_index).map(|m| m.member.id)
}
