//! The command line of `trellis-node-agent`.

use crate::app::{Settings, run_monitored};
use crate::end::{Ending, end_pods};
use crate::pressure::EvictionConfig;
use crate::runtime::userns;
use crate::state::log_layout;
use clap::{CommandFactory, Parser, ValueEnum, error::ErrorKind};
use std::{path::PathBuf, time::Duration};
use tokio::signal::unix::{SignalKind, signal};
use trellis_image::{gc::Limits, unpack};

/// Work threads: the agent mostly waits.
const THREADS: usize = 2;
/// Threads for calls that block (shims, files), made as they are needed. Some may hang for long, on a file server that
/// is gone or a program that is held: the other Pods must still find one.
const BLOCKING_THREADS: usize = 512;
/// An idle one ends after this, and gives its stack back.
const THREAD_IDLE: Duration = Duration::from_secs(2);
/// Enough for JSON of the largest object, in debug builds, too.
const STACK_BYTES: usize = 2 << 20;

/// Runs this node's Pods and reports their status to the control plane.
#[derive(Parser)]
#[command(name = "trellis-node-agent", version = trellis_proto::version::program())]
#[allow(rustdoc::broken_intra_doc_links, reason = "the comments are help text")]
struct Arguments {
    /// Directory that contains node.json and pki/.
    #[arg(long, env = "TRELLIS_CONFIG_DIR", default_value = "/etc/trellis")]
    config_dir: PathBuf,
    /// Directory for images, logs and writable layers.
    #[arg(long, default_value = "/var/lib/trellis/node-agent")]
    data_dir: PathBuf,
    /// Directory for Unix sockets.
    #[arg(long, env = "TRELLIS_RUN_DIR", default_value = "/run/trellis")]
    run_dir: PathBuf,
    /// Where CSI drivers register and mount volumes; their manifests name the same directory.
    #[arg(long, env = "TRELLIS_KUBELET_DIR", default_value = "/var/lib/kubelet")]
    kubelet_dir: PathBuf,
    /// Where container logs are mounted for log collectors, as pods/ and containers/; or "off".
    #[arg(long, env = "TRELLIS_LOG_DIR", default_value = "/var/log")]
    log_dir: PathBuf,
    /// The per-Pod program; by default the trellis-shim beside this program.
    #[arg(long)]
    shim: Option<PathBuf>,
    /// Parent of the Pods' cgroups: "own" (the agent's cgroup), "/" or a path. With cgroup v2, "own" cannot enforce
    /// limits, because that cgroup contains processes.
    #[arg(long, default_value = "own")]
    cgroup_root: String,
    /// A registry that may be reached without verified TLS (HOST[:PORT]); may be given several times.
    #[arg(long = "insecure-registry", value_name = "HOST")]
    insecure_registries: Vec<String>,
    /// A nameserver for the Pods' resolv.conf instead of the built-in cluster DNS; may be given several times.
    #[arg(long = "cluster-dns", value_name = "IP")]
    cluster_dns: Vec<String>,
    /// Unsafe sysctls that Pods may set on this node: names, or prefixes that end in *, separated by commas.
    #[arg(long, env = "TRELLIS_ALLOWED_UNSAFE_SYSCTLS", value_name = "NAMES", value_delimiter = ',')]
    allowed_unsafe_sysctls: Vec<String>,
    /// What to do with a Pod that sets hostUsers: false.
    #[arg(long, env = "TRELLIS_USER_NAMESPACES", value_name = "MODE", value_enum, default_value = "enforce")]
    user_namespaces: userns::Mode,
    #[command(flatten)]
    cni: trellis_cni::Settings,
    /// Disk usage at which unused images are removed, in percent.
    #[arg(long, value_name = "PERCENT", default_value_t = 85, value_parser = clap::value_parser!(u8).range(1..=100))]
    image_gc_high: u8,
    /// Disk usage at which removing images stops, in percent.
    #[arg(long, value_name = "PERCENT", default_value_t = 80, value_parser = clap::value_parser!(u8).range(0..=100))]
    image_gc_low: u8,
    /// Never remove an image that was pulled or used within this many seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    image_min_age: u64,
    /// Remove an image after this many seconds without use, even if the disk has space; 0 means never.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    image_max_age: u64,
    /// Refuse an image with a layer that unpacks to more than this many bytes.
    #[arg(long, value_name = "BYTES", env = "TRELLIS_IMAGE_MAX_LAYER_BYTES")]
    #[arg(default_value_t = unpack::Limits::default().layer_bytes, value_parser = clap::value_parser!(u64).range(1..))]
    image_max_layer_bytes: u64,
    #[command(flatten)]
    eviction: EvictionConfig,
    /// Where /metrics, /livez and /readyz are served over plain HTTP: IP (with port 10248), IP:PORT or "off".
    #[arg(long, env = "TRELLIS_METRICS_ADDRESS", value_name = "ADDRESS", default_value = "127.0.0.1")]
    metrics_address: trellis_proto::monitoring::Address,
    /// Log format.
    #[arg(long, value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Stop all Pods on this machine; stop the agent first, or it starts them again
    EndPods {
        /// The longest grace period that a Pod gets; critical Pods get theirs after the others have ended
        #[arg(long, env = "TRELLIS_SHUTDOWN_GRACE_SECONDS", default_value_t = 20)]
        grace_seconds: u64,
        /// Also remove their cgroups, mounts and volumes
        #[arg(long)]
        remove: bool,
    },
    /// Act as the CNI plugin trellis
    #[command(hide = true)]
    CniPlugin,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

/// Runs the program with the arguments of this process.
pub fn main(version: &'static str) -> anyhow::Result<()> {
    trellis_proto::version::set(version);
    let arguments = Arguments::parse();
    if matches!(arguments.command, Some(Command::CniPlugin)) {
        let reattach = |uid: &str| crate::runtime::netd::reattach(&arguments.run_dir, uid);
        return Ok(trellis_cni::plugin::main(&arguments.data_dir.join("pods"), &reattach)?);
    }
    start_log(arguments.log_format);
    trellis_proto::tls::install_crypto();
    let log_dir = Some(arguments.log_dir).filter(|dir| dir.as_os_str() != "off");
    if let Some(Command::EndPods { grace_seconds, remove }) = arguments.command {
        if let Some(log_dir) = log_dir.filter(|_| remove)
            && let Err(error) = log_layout::unpublish(&arguments.data_dir, &log_dir)
        {
            tracing::warn!(%error, directory = %log_dir.display(), "cannot unmount the container logs");
        }
        let config = trellis_proto::node_config::NodeConfig::load(&arguments.config_dir).ok();
        let ended = end_pods(&Ending {
            host_ip: config.map(|config| config.advertise_address.to_string()),
            config_dir: arguments.config_dir,
            run_dir: arguments.run_dir,
            data_dir: arguments.data_dir.clone(),
            cgroup_root: arguments.cgroup_root,
            grace: std::time::Duration::from_secs(grace_seconds),
            remove,
        })?;
        if remove {
            crate::end::remove_cni_state(&arguments.cni, &arguments.data_dir)?;
        }
        println!("stopped {} Pods; {} of their containers had to be killed", ended.pods, ended.killed);
        return Ok(());
    }
    if let Err(error) = arguments.eviction.validate() {
        Arguments::command().error(ErrorKind::ValueValidation, error).exit();
    }
    let shim = match arguments.shim {
        Some(path) => path,
        None => std::env::current_exe()?.with_file_name("trellis-shim"),
    };
    let settings = Settings {
        config_dir: arguments.config_dir,
        data_dir: arguments.data_dir,
        run_dir: arguments.run_dir,
        kubelet_dir: arguments.kubelet_dir,
        log_dir,
        shim,
        cgroup_root: arguments.cgroup_root,
        insecure_registries: arguments.insecure_registries,
        allowed_unsafe_sysctls: arguments.allowed_unsafe_sysctls,
        user_namespaces: arguments.user_namespaces,
        cluster_dns: arguments.cluster_dns,
        cni: arguments.cni,
        image_limits: Limits {
            high_percent: arguments.image_gc_high,
            low_percent: arguments.image_gc_low.min(arguments.image_gc_high),
            min_age: Duration::from_secs(arguments.image_min_age),
            max_age: Some(arguments.image_max_age).filter(|s| *s > 0).map(Duration::from_secs),
        },
        image_max_layer_bytes: arguments.image_max_layer_bytes,
        eviction: arguments.eviction,
    };
    trellis_sandbox::process::limit_heap_arenas();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .max_blocking_threads(BLOCKING_THREADS)
        .thread_keep_alive(THREAD_IDLE)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()?;
    let (run_dir, cgroup_root) = (settings.run_dir.clone(), settings.cgroup_root.clone());
    let done = runtime.block_on(async {
        let (mut term, mut int) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let stop = async move {
            tokio::select! {
                _ = term.recv() => {}
                _ = int.recv() => {}
            }
        };
        run_monitored(settings, arguments.metrics_address, stop).await
    });
    // Steps under way are not waited for: the next start finds what they did.
    runtime.shutdown_background();
    crate::transfer::thaw_abandoned(&run_dir, &cgroup_root);
    done
}

fn start_log(format: LogFormat) {
    use tracing_subscriber::EnvFilter;
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let colour = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    match format {
        LogFormat::Json => log.json().init(),
        LogFormat::Text => log.fmt_fields(trellis_proto::log_fields::EscapedFields).with_ansi(colour).init(),
    }
}
