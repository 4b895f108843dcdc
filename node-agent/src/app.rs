//! Putting the agent together, in the order in which its needs appear: configuration,
//! certificate, images; then everything runs at once, netd and control plane come when they come.
use crate::{
    admission::Admission,
    api::{
        self,
        kept::Kept,
        node::{Machine, NodeReporter},
        refs::RefCache,
        services::ServiceCache,
    },
    context::{Context, STARTS_AT_ONCE},
    disk_health, image,
    monitoring::Monitor,
    pod::manager,
    pressure::{self, EvictionConfig, Pressure},
    runtime::{cluster_dns::LastDnsAddress, netd::Netd, program::ShimProgram, userns, warmth::Warmth},
    server,
    state::{clock::Clock, log_layout, registry::Registry},
    volume::{csi::Csi, kubelet::KubeletPods},
};
use std::{
    collections::BTreeSet,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{Notify, Semaphore, watch};
use trellis_client::node::Recorder;
use trellis_image::{ImageStore, Options, gc::Limits, unpack};
use trellis_image_sharing::Sharing;
use trellis_proto::{
    address,
    client::Connection,
    monitoring,
    node_config::NodeConfig,
    ports,
    service::{READY, STOPPING, notify},
    tls::{ClientTls, Credentials},
};

/// How often something that is missing is looked for …
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// … and how often that is logged.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// What the command line says.
#[derive(Clone, Debug)]
pub struct Settings {
    /// `/etc/trellis`
    pub config_dir: PathBuf,
    /// `/var/lib/trellis/node-agent`
    pub data_dir: PathBuf,
    /// `/run/trellis`
    pub run_dir: PathBuf,
    /// `/var/lib/kubelet`
    pub kubelet_dir: PathBuf,
    /// Where log collectors find `pods` and `containers`; `None`: nowhere.
    pub log_dir: Option<PathBuf>,
    /// The shim's program.
    pub shim: PathBuf,
    /// "own", "/" or a path below the cgroup root.
    pub cgroup_root: String,
    /// Registries spoken to over plain HTTP, besides those of node.json.
    pub insecure_registries: Vec<String>,
    /// The cluster's DNS servers.
    pub cluster_dns: Vec<String>,
    /// The unsafe sysctls that Pods may set: names, or prefixes that end in `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    pub(crate) user_namespaces: userns::Mode,
    /// Whether CNI plugins run, and where they are.
    pub cni: trellis_cni::Settings,
    /// When unused images go.
    pub image_limits: Limits,
    /// What one layer may unpack to.
    pub image_max_layer_bytes: u64,
    /// When Pods are evicted.
    pub eviction: EvictionConfig,
}

/// Runs the agent until `stop` is done or the machine's address changes. Pods run on after it.
pub async fn run(settings: Settings, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    run_monitored(settings, monitoring::Address::Off, stop).await
}

/// Like [`run`], and serves metrics and health checks on `metrics_address`.
pub(crate) async fn run_monitored(
    settings: Settings,
    metrics_address: monitoring::Address,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    tokio::pin!(stop);
    let prepared = tokio::select! {
        () = &mut stop => return Ok(()),
        prepared = prepare(&settings) => prepared,
    };
    let (config, credentials) = or_report_disk(prepared, &settings).await?;
    let ctx = or_report_disk(context(&settings, &config, &credentials).await, &settings).await?;
    let (network_tx, network) = watch::channel(Err("netd has not answered yet".to_owned()));
    let monitor = Monitor { ctx: ctx.clone(), credentials: credentials.clone(), network: network.clone() };
    server::start(monitor.clone(), &config, metrics_address).await;
    tokio::spawn(monitoring::serve(metrics_address, ports::AGENT_METRICS, monitor));
    let (mode, shim, data_dir) = (settings.user_namespaces, settings.shim.clone(), settings.data_dir.clone());
    let reporter = NodeReporter {
        capabilities: tokio::task::spawn_blocking(move || userns::node_capabilities(mode, &shim, &data_dir)).await?,
        user_namespaces: mode,
        conn: ctx.conn.clone(),
        config: config.clone(),
        machine: ctx.machine.clone(),
        pressure: ctx.pressure.clone(),
        devices: ctx.devices.clone(),
        plugin_resources: Vec::new(),
        network,
        disk: disk_health::start(ctx.clone(), ClientTls::to_member(&credentials)?)?,
        ipv6: ctx.host_ipv6.clone(),
        netd_ipv6: ctx.netd_ipv6.subscribe(),
        pki_dir: settings.config_dir.join("pki"),
    };
    tokio::spawn(reporter.run());
    let pki = settings.config_dir.join("pki");
    api::renew::start(ctx.conn.clone(), credentials.clone(), pki, config.node_name.clone());
    let projected = ctx.projected.clone();
    let keys = api::keys::follow(ctx.conn.clone(), credentials.clone(), config.node_name.clone(), projected);
    trellis_proto::disk_writer::spawn(keys);
    let (config_dir, run_dir) = (settings.config_dir.clone(), settings.run_dir.clone());
    tokio::spawn(api::members::follow(config_dir, run_dir, config.clone(), ctx.conn.clone()));
    if !config.is_control_plane() {
        tokio::spawn(address::track(settings.config_dir.clone(), settings.data_dir.clone()));
    }
    tokio::spawn(image::gc::run(ctx.clone(), settings.image_limits));
    tokio::spawn(trellis_image_sharing::run(ctx.sharing.clone(), ctx.clone(), settings.image_limits));
    tokio::spawn(crate::volume::reclaim::run(crate::context::transfers::context(&ctx)));
    tokio::spawn(crate::transfer::release_abandoned(crate::context::transfers::context(&ctx)));
    tokio::spawn(crate::transfer::maintain_trash(crate::context::transfers::context(&ctx)));
    tokio::spawn(ctx.csi.clone().run());
    tokio::spawn(ctx.devices.clone().serve());
    tokio::spawn(manager::run(ctx.clone(), network_tx));
    notify(READY);
    tracing::info!(node = config.node_name, version = trellis_proto::version::program(), "node agent started");
    tokio::select! {
        () = stop => {}
        () = address::changed(&settings.config_dir, &config) => {}
    }
    notify(STOPPING);
    ctx.kubelet.close();
    tracing::info!("node agent stopping; Pods keep running");
    Ok(())
}

/// If a failed disk keeps the agent from starting, the Node says so.
async fn or_report_disk<T>(step: anyhow::Result<T>, settings: &Settings) -> anyhow::Result<T> {
    if step.is_err() {
        disk_health::report_once(&settings.config_dir, &settings.data_dir).await;
    }
    step
}

/// Waits for node.json and the certificate.
async fn prepare(settings: &Settings) -> anyhow::Result<(NodeConfig, Arc<Credentials>)> {
    std::fs::create_dir_all(&settings.run_dir).map_err(|e| anyhow::anyhow!("{}: {e}", settings.run_dir.display()))?;
    for dir in [&settings.data_dir, &settings.run_dir.join("agent")] {
        roots_alone(dir).map_err(|e| anyhow::anyhow!("{}: {e}", dir.display()))?;
    }
    if let Err(error) = spread_children(&settings.data_dir.join("pods")) {
        tracing::debug!(%error, "the file system does not support placement hints for Pod directories");
    }
    let config = wait("the node's configuration", || NodeConfig::load(&settings.config_dir)).await;
    let pki = settings.config_dir.join("pki");
    let credentials = wait("the agent's certificate", || Credentials::load(&pki, "agent")).await;
    let publish = |()| settings.log_dir.iter().try_for_each(|dir| log_layout::publish(&settings.data_dir, dir));
    if let Err(error) = log_layout::recover(&settings.data_dir).and_then(publish) {
        tracing::warn!(%error, "cannot make container logs available to log collectors");
    }
    if let Err(error) = install_cni_plugin(settings) {
        tracing::warn!(%error, "cannot install or remove the trellis CNI plugin, which Multus needs");
    }
    Ok((config, credentials))
}

fn install_cni_plugin(settings: &Settings) -> anyhow::Result<()> {
    let (program, data_dir) = (std::env::current_exe()?, std::path::absolute(&settings.data_dir)?);
    let run_dir = std::path::absolute(&settings.run_dir)?;
    let command: [&Path; 6] =
        [&program, Path::new("--data-dir"), &data_dir, Path::new("--run-dir"), &run_dir, Path::new("cni-plugin")];
    Ok(trellis_cni::plugin::install(&settings.cni, &command)?)
}

/// Nobody but root passes through: set-uid programs lie in images and writable layers as their images
/// have them, and Secrets with the modes that Pods want. Containers reach them by mounts. A folder
/// that an earlier release made open is closed.
fn roots_alone(dir: &Path) -> std::io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))
}

/// Makes a folder, and tells ext4 that those in it have nothing to do with each other (`chattr +T`). It would put all
/// Pods' files into one block group, and, without a journal, step over each inode that was freed there lately for each
/// new one: an eighth of a start's CPU where Pods come and go.
fn spread_children(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let dir = std::fs::File::open(dir)?;
    Ok(rustix::fs::ioctl_setflags(&dir, rustix::fs::ioctl_getflags(&dir)? | rustix::fs::IFlags::TOPDIR)?)
}

async fn wait<T, E: std::fmt::Display>(what: &str, mut load: impl FnMut() -> Result<T, E>) -> T {
    let mut said: Option<tokio::time::Instant> = None;
    loop {
        match load() {
            Ok(value) => return value,
            Err(error) if said.is_none_or(|at| at.elapsed() >= SAY_EVERY) => {
                tracing::info!(%error, "waiting for {what}");
                said = Some(tokio::time::Instant::now());
            }
            Err(_) => {}
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn context(
    settings: &Settings,
    config: &NodeConfig,
    credentials: &Arc<Credentials>,
) -> anyhow::Result<Arc<Context>> {
    let conn =
        Connection::for_daemon(api::members::endpoints(config, &BTreeSet::new()), ClientTls::to_member(credentials)?);
    let mut insecure = config.insecure_registries.clone();
    insecure.extend(settings.insecure_registries.clone());
    let limits = unpack::Limits { layer_bytes: settings.image_max_layer_bytes, ..unpack::Limits::default() };
    let options = Options { insecure_registries: insecure, limits, ..Options::default() };
    let images_dir = settings.data_dir.join("images");
    let images =
        ImageStore::open(&images_dir, options)?.with_registry_config(settings.config_dir.join("registries.json"));
    let sharing = Sharing::new(images.clone(), &images_dir, conn.clone(), credentials.clone(), &config.node_name);
    let node = pressure::Node {
        data_dir: &settings.data_dir,
        cgroup_root: &settings.cgroup_root,
        is_member: config.is_control_plane(),
        image_min_age: settings.image_limits.min_age,
    };
    let heartbeat = api::lease::start(conn.clone(), config.node_name.clone(), &settings.run_dir).await?;
    if let Some(millis) = crate::confinement::cpu_limit_millis() {
        crate::runtime::spec::resources::cap_cpu_limits(millis);
    }
    let kubelet_dir = std::path::absolute(&settings.kubelet_dir)?;
    Ok(Arc::new(Context {
        heartbeat,
        pressure: Arc::new(Pressure::new(settings.eviction.clone(), &node)),
        netd: Netd::new(&settings.run_dir)?,
        cni: trellis_cni::Runtime::new(settings.cni.clone()),
        images,
        sharing,
        refs: RefCache::new(conn.clone(), Kept::open(&settings.data_dir, &settings.config_dir)),
        csi: Csi::new(conn.clone(), &config.node_name, &settings.data_dir, &kubelet_dir),
        kubelet: KubeletPods::new(&kubelet_dir, &settings.data_dir),
        devices: trellis_devices::Manager::open(&kubelet_dir, &settings.data_dir.join("pods")),
        services: ServiceCache::start(conn.clone(), &settings.data_dir),
        recorder: Recorder::start(conn.clone(), config.node_name.clone()),
        registry: Arc::new(Registry::default()),
        projected: api::keys::channel(credentials),
        node_name: config.node_name.clone(),
        host_ip: config.advertise_address.to_string(),
        host_ipv6: watch::Sender::default(),
        netd_ipv6: watch::Sender::default(),
        machine: Machine::measure(&settings.data_dir),
        data_dir: settings.data_dir.clone(),
        run_dir: settings.run_dir.clone(),
        log_dir: settings.log_dir.clone(),
        shim_program: ShimProgram::at(settings.shim.clone()),
        cgroup_root: settings.cgroup_root.clone(),
        admission: Admission::new(&settings.allowed_unsafe_sysctls),
        user_namespaces: settings.user_namespaces,
        cluster_dns: settings.cluster_dns.clone(),
        last_dns_address: LastDnsAddress::default(),
        warmth: Warmth::start(),
        starts: Semaphore::new(STARTS_AT_ONCE),
        imported: Notify::new(),
        clock: Clock::start(),
        conn,
    }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_folder_that_others_could_pass_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let (new, old) = (dir.path().join("a/new"), dir.path().join("old"));
        std::fs::create_dir(&old).unwrap();
        std::fs::set_permissions(&old, std::fs::Permissions::from_mode(0o755)).unwrap();
        for path in [&new, &old] {
            roots_alone(path).unwrap();
            assert_eq!(mode(path), 0o700, "{}", path.display());
        }
    }
}
