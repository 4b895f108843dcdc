//! The command line of `trellis-netd`, and the start-up and shutdown of its subsystems.

pub mod monitoring;
pub mod withdraw;

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use clap::{Parser, ValueEnum};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use trellis_gossip::{Gossip, GossipKey, Liveness, NodeIdentity, View};
use trellis_proto::address;
use trellis_proto::client::Connection;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::patience;
use trellis_proto::service::{ALIVE, READY, STOPPING, Watchdog, notify};
use trellis_proto::thread::{DEFAULT_STACK_BYTES, RuntimeThread};
use trellis_proto::tls::{ClientTls, Credentials};

use self::monitoring::Monitor;
use self::withdraw::withdraw;
use crate::engine::{self, Config, Engine, Event, gossip_seeds};
use crate::sources::announce::Announcer;
use crate::sources::gossip_port::{self, GossipPort};
use crate::sources::keys::{GossipKeys, KeyChange, KeyUpdater};
use crate::sources::member::Member;
use crate::sources::relay::Relay;
use crate::sources::{api, drift, handoff, renew, serve};
use crate::state::store::Store;
use crate::subsystems::host::obstacles;
use crate::subsystems::paths::{self, Prober};
use crate::subsystems::virtual_ips::{Reporter, Speaker};
use crate::subsystems::{dns, offline, services};

/// Runs a node's Pod network, Services, DNS, NetworkPolicy and gossip.
#[derive(Parser)]
#[command(name = "trellis-netd", version = trellis_proto::version::program())]
struct Arguments {
    /// Directory that contains node.json, pki/ and keys/.
    #[arg(long, env = "TRELLIS_CONFIG_DIR", default_value = "/etc/trellis")]
    config_dir: PathBuf,
    /// Directory for address allocations and the cached cluster state.
    #[arg(long, default_value = "/var/lib/trellis/netd")]
    data_dir: PathBuf,
    /// Directory for Unix sockets.
    #[arg(long, env = "TRELLIS_RUN_DIR", default_value = "/run/trellis")]
    run_dir: PathBuf,
    /// Log format; RUST_LOG sets the level.
    #[arg(long, value_enum, default_value = "text")]
    log_format: LogFormat,
    /// Whether packets of established connections between Pods skip routing and filtering.
    #[arg(long, env = "TRELLIS_SHORT_PATH", value_enum, default_value = "auto")]
    short_path: ShortPath,
    /// Whether connections and failed DNS lookups are recorded for `trellis net flows`.
    #[arg(long, env = "TRELLIS_FLOWS", value_enum, default_value = "on")]
    flows: Switch,
    /// Whether the node agent runs CNI plugins. That disables the fast path, whose qdisc would be in their way.
    #[arg(long, env = "TRELLIS_CNI_PLUGINS", value_enum, default_value = "off")]
    cni_plugins: Switch,
    /// Where /metrics, /livez and /readyz are served over plain HTTP: IP (with port 10249), IP:PORT or "off".
    #[arg(long, env = "TRELLIS_METRICS_ADDRESS", value_name = "ADDRESS", default_value = "127.0.0.1")]
    metrics_address: trellis_proto::monitoring::Address,
    #[command(subcommand)]
    command: Option<Command>,
}

/// Ending takes the engine a plan and two files; the service manager's patience is 10 s.
const STOP_LIMIT: Duration = Duration::from_secs(5);

#[derive(clap::Subcommand)]
enum Command {
    /// Remove the Pod network from the kernel; stop the daemon first
    Withdraw,
    /// Print the chains of other firewalls that drop a packet, as JSON, for `trellis node check`
    #[command(hide = true)]
    Firewall(obstacles::Query),
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ShortPath {
    /// If the kernel supports it
    Auto,
    /// Never
    Off,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

#[derive(Clone, Copy, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

/// Runs the program with the arguments of this process.
pub fn main(version: &'static str) -> anyhow::Result<()> {
    trellis_proto::version::set(version);
    let arguments = Arguments::parse();
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info"));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr);
    match arguments.log_format {
        LogFormat::Text => log.fmt_fields(trellis_proto::log_fields::EscapedFields).init(),
        LogFormat::Json => log.json().init(),
    }
    if let Some(Command::Firewall(query)) = &arguments.command {
        println!("{}", serde_json::to_string(&query.run()?)?);
        return Ok(());
    }
    if let Some(Command::Withdraw) = arguments.command {
        let done = withdraw(&Store::open(&arguments.data_dir)?)?;
        println!(
            "removed {} interfaces, {} routes, {} addresses, {} tables",
            done.links, done.routes, done.addresses, done.tables
        );
        return Ok(());
    }
    // Two threads: the agent's calls must not wait behind a large list being decoded.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).max_blocking_threads(6).enable_all().build()?;
    let done = runtime.block_on(run(arguments));
    runtime.shutdown_timeout(Duration::from_millis(200));
    done
}

/// Tries again every second, and says what is missing every ten.
async fn wait_for<T, E: std::fmt::Display>(what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let mut tries = 0_u32;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => {
                if tries.is_multiple_of(10) {
                    tracing::warn!(%error, "waiting for {what}");
                }
                tries += 1;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let mut stop = std::pin::pin!(stop_signal()?);
    let stopping = || {
        notify(STOPPING);
        tracing::info!("stopping; routes and rules stay in place");
    };
    let (node, key) = tokio::select! {
        found = configuration(&arguments.config_dir) => found,
        () = &mut stop => {
            stopping();
            return Ok(());
        }
    };
    let gossip_thread = RuntimeThread::start("gossip", DEFAULT_STACK_BYTES).await?;
    let running = start_engine(&arguments, &node)?;
    let held = arguments.run_dir.join("netd/virtual-ips.json");
    let speaker = Speaker::resume(running.outputs.virtual_ips.clone(), &held).await?;
    let mut may_restart = false;
    let has_other_nodes = running.outputs.has_other_nodes.clone();
    let done = tokio::select! {
        biased;
        // First, so that gossip can bind the address at once.
        never = offline::run(running.advertise, &arguments.config_dir, has_other_nodes) => match never {},
        done = serve_node(&arguments, node.clone(), &key, &running, speaker.reporter(), gossip_thread.handle()) => done,
        () = address::changed(&arguments.config_dir, &node) => {
            stopping();
            Ok(())
        }
        () = &mut stop => {
            stopping();
            may_restart = true;
            Ok(())
        }
    };
    if may_restart {
        speaker.pause(&held).await
    } else {
        speaker.hand_over().await
    }
    running.stop().await;
    done
}

/// What must be there before anything can be done.
async fn configuration(config_dir: &Path) -> (NodeConfig, GossipKeys) {
    let node = wait_for("node.json", || NodeConfig::load(config_dir)).await;
    let key = wait_for("the gossip key", || GossipKeys::load(config_dir)).await;
    (node, key)
}

/// The engine, on its thread.
struct Running {
    advertise: Ipv4Addr,
    store: Store,
    events: mpsc::Sender<Event>,
    outputs: engine::Outputs,
    paths: paths::Channels,
    thread: std::thread::JoinHandle<()>,
    dns: std::thread::JoinHandle<()>,
    /// Tells the gossip member to end; closed when it has.
    ending: watch::Sender<bool>,
    release_gossip_port: Arc<Notify>,
}

impl Running {
    /// Engine and gossip end what they do and keep what they know, so that the next instance begins there.
    async fn stop(self) {
        let Self { events, thread, dns, ending, .. } = self;
        let end = async move {
            ending.send_replace(true);
            // Not sent: it has ended already.
            let _ = events.send(Event::Stop).await;
            ending.closed().await;
            tokio::task::spawn_blocking(move || thread.join().and(dns.join())).await
        };
        match tokio::time::timeout(STOP_LIMIT, end).await {
            Ok(Ok(Ok(()))) => {}
            Ok(_) => tracing::error!("the engine did not shut down cleanly"),
            Err(_) => {
                tracing::error!("shutdown took more than {STOP_LIMIT:?}; the last change may not be stored")
            }
        }
    }
}

fn start_engine(arguments: &Arguments, node: &NodeConfig) -> anyhow::Result<Running> {
    let IpAddr::V4(advertise) = node.advertise_address else {
        bail!("node.json: advertise_address {} is not IPv4, which the pod network needs", node.advertise_address);
    };
    let store = Store::open(&arguments.data_dir)?;
    let (events, queue) = mpsc::channel(engine::QUEUE);
    let short_path = arguments.short_path == ShortPath::Auto && arguments.cni_plugins == Switch::Off;
    let config = Config {
        node_name: node.node_name.clone(),
        advertise,
        short_path,
        record_flows: arguments.flows == Switch::On,
    };
    let (engine, outputs) = Engine::start(config, store.clone())?;
    drift::watch(&events)?;
    let resolvers = dns::Resolvers::of_node();
    let paths = engine.path_channels();
    let has_features = engine.watch_has_features();
    let dns =
        dns::spawn(outputs.zone.clone(), resolvers, outputs.flows.lookups(), outputs.pod_cidr.clone(), has_features)
            .context("cannot start the DNS server")?;
    let thread = std::thread::Builder::new().name("engine".into()).spawn(move || engine.run(queue))?;
    let ending = watch::Sender::new(false);
    Ok(Running { advertise, store, events, outputs, paths, thread, dns, ending, release_gossip_port: Arc::default() })
}

fn stop_signal() -> anyhow::Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

async fn serve_node(
    arguments: &Arguments,
    node: NodeConfig,
    keys: &GossipKeys,
    running: &Running,
    holders: Reporter,
    gossip_thread: &tokio::runtime::Handle,
) -> anyhow::Result<()> {
    let config_dir = &arguments.config_dir;
    let Running { events, outputs, .. } = running;
    // All sockets before readiness is told, and before gossip, which may wait for its address.
    let (view_out, view) = watch::channel(Arc::default());
    let monitor = Monitor { events: events.clone(), view: view.clone(), pki: config_dir.join("pki") };
    tokio::spawn(trellis_proto::monitoring::serve(
        arguments.metrics_address,
        trellis_proto::ports::NETD_METRICS,
        monitor,
    ));
    let attach = arguments.run_dir.join("netd/attach.sock");
    let pod_network = serve::bind_pod_network(&attach).with_context(|| attach.display().to_string())?;
    handoff::serve(&attach.with_file_name("handoff.sock"), events.clone()).context("handoff.sock")?;
    let membership = arguments.run_dir.join("netd-public/membership.sock");
    let membership =
        serve::bind_membership(&membership, config_dir).with_context(|| membership.display().to_string())?;
    let announcer = Announcer::new(keys.primary.as_bytes(), running.advertise, events.clone());
    announcer.set_keys(keys);
    let relay = Relay::new(outputs, events.clone());
    let prober = Prober::new(running.paths.clone(), announcer.signer());
    gossip_thread.spawn(prober.clone().run());
    let pod_network = tokio::spawn(serve::pod_network_with(
        pod_network,
        events.clone(),
        announcer.clone(),
        relay.clone(),
        outputs.flows.clone(),
        Some(prober),
    ));
    tokio::spawn(outputs.flows.clone().run());
    tokio::spawn(services::serve_health_checks(outputs.health_checks.clone()));
    tokio::spawn(services::serve_health_checks_of::<Ipv6Addr>(outputs.ipv6_health_checks.clone()));
    tokio::spawn(services::serve_loopback_ports(outputs.loopback_ports.clone()));
    tokio::spawn(services::serve_loopback_ports(outputs.ipv6_loopback_ports.clone()));
    let membership = tokio::spawn(serve::membership(membership, view.clone()));

    let (changes, key_changes) = mpsc::channel(1);
    let updater = KeyUpdater { config_dir: config_dir.clone(), current: keys.clone(), changes };
    let member = member(&node, keys, key_changes, announcer, running, view_out, gossip_thread).await?;
    let seeds: Vec<IpAddr> = node
        .members
        .iter()
        .filter_map(|member| member.peer_address.parse::<SocketAddr>().ok())
        .map(|address| address.ip())
        .collect();
    let gossip = gossip_thread.spawn(member.run(gossip_seeds(&seeds)));
    tokio::spawn(pass_views(view.clone(), events.clone()));
    tokio::spawn(tick(events.clone()));
    let release_gossip_port = Arc::clone(&running.release_gossip_port);
    let clients = ApiClients { relay, keys: updater, holders, paths: running.paths.clone(), release_gossip_port };
    tokio::spawn(follow_api(config_dir.clone(), node, outputs.clone(), view, events.clone(), clients));
    notify(READY);
    tokio::spawn(tell_alive(events.clone()));
    tokio::select! {
        done = pod_network => done?.context("attach.sock"),
        done = membership => done?.context("membership.sock"),
        done = gossip => done?.context("gossip"),
    }
}

async fn member(
    node: &NodeConfig,
    keys: &GossipKeys,
    key_changes: mpsc::Receiver<KeyChange>,
    announcer: Announcer,
    running: &Running,
    views: watch::Sender<Arc<View>>,
    gossip_thread: &tokio::runtime::Handle,
) -> anyhow::Result<Member> {
    let (store, outputs, ending) = (running.store.clone(), &running.outputs, running.ending.subscribe());
    let address = SocketAddr::new(node.advertise_address, trellis_proto::ports::GOSSIP);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let clock = u64::try_from(now.as_millis())?;
    // The member saves it in the background. If it is lost and the clock has gone back, the peers correct it.
    let epoch = clock.max(store.load_epoch()?.saturating_add(1));
    let own_api = node.members.iter().find(|member| member.name == node.node_name);
    let api_addresses: Vec<String> = own_api.map(|member| member.api_address.clone()).into_iter().collect();
    let identity = NodeIdentity {
        name: node.node_name.clone(),
        address,
        pod_cidr: *outputs.pod_cidr.borrow(),
        version: trellis_proto::version::program().into(),
        epoch,
        api_addresses: api_addresses.clone(),
    };
    let started = Instant::now();
    let timing = trellis_gossip::Config::default().stretched(patience::factor());
    let key = GossipKey::new(*keys.primary.as_bytes());
    let mut machine = Gossip::new(identity, &key, timing, rand::random(), Duration::ZERO)?;
    keys.install(&mut machine);
    machine.set_clock(clock);
    machine.remember(store.load_heard()?);
    views.send_replace(machine.view());
    let port = loop {
        // The address may come later. Unless `offline` stands in for it, the node does not start until then.
        match gossip_thread.spawn(GossipPort::bind(running.advertise)).await? {
            Ok(port) => break port,
            Err(error) => {
                tracing::warn!(%address, %error, "cannot bind the gossip socket; trying again");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    };
    let sockets = port.watch();
    let socket = Arc::clone(&sockets.borrow());
    let release = Arc::clone(&running.release_gossip_port);
    gossip_thread.spawn(port.run(release, outputs.nftables_drift.clone(), ending.clone()));
    Ok(Member {
        machine,
        started,
        socket,
        sockets,
        announcer,
        key_changes,
        pod_cidr: outputs.pod_cidr.clone(),
        nodes: outputs.nodes.clone(),
        api_addresses,
        views,
        store,
        ending,
    })
}

async fn pass_views(mut view: watch::Receiver<Arc<View>>, events: mpsc::Sender<Event>) {
    loop {
        let current = Arc::clone(&view.borrow_and_update());
        if events.send(Event::View(current)).await.is_err() || view.changed().await.is_err() {
            return;
        }
    }
}

async fn tick(events: mpsc::Sender<Event>) {
    while events.send(Event::Tick).await.is_ok() {
        trellis_proto::thread::tick(engine::TICK_PERIOD).await;
    }
}

/// Tells the service manager's watchdog of life, as often as it asks and the engine, which does
/// netd's work, answers from its queue's end.
async fn tell_alive(events: mpsc::Sender<Event>) {
    let mut watchdog = Watchdog::from_env();
    loop {
        watchdog.due().await;
        let (reply, answer) = oneshot::channel();
        if events.send(Event::Status { reply }).await.is_err() || answer.await.is_err() {
            return;
        }
        notify(ALIVE);
    }
}

/// The tasks that wait for a connection to the control plane.
struct ApiClients {
    relay: Relay,
    keys: KeyUpdater,
    holders: Reporter,
    paths: paths::Channels,
    release_gossip_port: Arc<Notify>,
}

/// Everything that needs the control plane; starts when the certificates are there.
async fn follow_api(
    config_dir: PathBuf,
    mut node: NodeConfig,
    outputs: engine::Outputs,
    mut view: watch::Receiver<Arc<View>>,
    events: mpsc::Sender<Event>,
    ApiClients { relay, keys, holders, paths, release_gossip_port }: ApiClients,
) {
    let pki = config_dir.join("pki");
    let credentials = wait_for("netd's certificate", || Credentials::load(&pki, "netd")).await;
    let tls = wait_for("netd's certificate", || ClientTls::to_member(&credentials)).await;
    // Reports have a connection of their own, so that a large list does not hold them up.
    let known = endpoints(&node, &view.borrow());
    let watches = Connection::for_daemon(known.clone(), tls.clone());
    let reports = Connection::for_daemon(known, tls);
    tokio::spawn(api::follow(watches.clone(), Some(node.node_name.clone()), events.clone()));
    trellis_proto::disk_writer::spawn(keys.run(reports.clone(), credentials.clone(), node.node_name.clone()));
    trellis_proto::disk_writer::spawn(renew::keep_valid(reports.clone(), credentials, pki, node.node_name.clone()));
    tokio::spawn(api::publish_tunnel(reports.clone(), node.node_name.clone(), outputs.tunnel));
    tokio::spawn(gossip_port::release_when_claimed(outputs.gossip_port_claimed, release_gossip_port));
    tokio::spawn(paths.report(reports.clone(), node.node_name.clone()));
    tokio::spawn(holders.run(reports.clone(), node.node_name.clone()));
    tokio::spawn(relay.run(node.node_name.clone(), reports.clone(), watches.clone()));
    let mut known_dead = BTreeSet::new();
    loop {
        tokio::select! {
            changed = view.changed() => if changed.is_err() { return },
            stored = address::wait_for(&config_dir, |stored| stored.members != node.members) => node = stored,
        }
        let view = Arc::clone(&view.borrow_and_update());
        let dead = view.members.iter().filter(|member| member.liveness == Liveness::Dead);
        let dead: BTreeSet<String> =
            dead.flat_map(|m| &m.identity.api_addresses).map(|at| format!("https://{at}")).collect();
        for endpoint in dead.difference(&known_dead) {
            watches.abandon(endpoint);
            reports.abandon(endpoint);
        }
        known_dead = dead;
        let known = endpoints(&node, &view);
        watches.set_endpoints(known.clone());
        reports.set_endpoints(known);
    }
}

/// The members to dial: this machine's own first, then those that gossip shows alive, then those
/// of the file. Every node begins at another one, so that they share the load.
fn endpoints(node: &NodeConfig, view: &View) -> Vec<String> {
    let alive = view.members.iter().filter(|member| member.liveness != Liveness::Dead);
    let gossiped = alive.flat_map(|member| &member.identity.api_addresses).map(|address| format!("https://{address}"));
    let mut members: Vec<String> = Vec::new();
    for endpoint in gossiped.chain(node.api_endpoints()) {
        if !members.contains(&endpoint) {
            members.push(endpoint);
        }
    }
    let first = node.node_name.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    if !members.is_empty() {
        let first = first % members.len();
        members.rotate_left(first);
    }
    if let Some(socket) = &node.api_unix_socket {
        members.insert(0, format!("unix://{}", socket.display()));
    }
    members
}
