//! The process around a member: arguments, logging, the runtime and signals.

use clap::Parser;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;
use trellis_proto::service::{READY, STOPPING, notify};
use trellis_proto::{address, monitoring, ports};
use trellis_store::THREAD_STACK_BYTES;
use trellis_transport::grpc::support::LogWriter;

use crate::config::{Args, LogFormat, Settings};
use crate::run::{self, RunError};

/// openraft warns at each try to reach a member that is down, ten times a second;
/// `raft::network` says it once.
const LOGGED: &str = "info,openraft=warn,openraft::replication=error,openraft::core::heartbeat=error,\
                      openraft::engine::handler::replication_handler=error";

/// A member of Trellis' control plane: Raft, API, and, on the leader, scheduler and controllers.
#[derive(Parser)]
#[command(name = "trellis-control-plane", version = trellis_proto::version::program())]
struct Arguments {
    #[command(flatten)]
    args: Args,
    /// Where /metrics, /livez and /readyz are served over plain HTTP: IP (with port 2381), IP:PORT or "off".
    #[arg(long, env = "TRELLIS_METRICS_ADDRESS", value_name = "ADDRESS", default_value = "127.0.0.1")]
    metrics_address: monitoring::Address,
}

/// Worker threads: half of the cores. The machine runs Pods too, and on a machine with few cores
/// tasks that wake each other on one thread spare a switch between two, which costs more than
/// they do.
fn workers() -> usize {
    std::thread::available_parallelism().map_or(1, |n| n.get() / 2).max(1)
}

/// Runs `trellis-control-plane` until it is stopped.
///
/// # Errors
/// The member could not start, or Raft has failed.
pub fn main(version: &'static str) -> anyhow::Result<()> {
    trellis_proto::version::set(version);
    // The main thread's stack size depends on the environment, so the work runs on another thread.
    let thread = std::thread::Builder::new().stack_size(THREAD_STACK_BYTES).spawn(start)?;
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn start() -> anyhow::Result<()> {
    // Where a machine gives them unasked, they nearly double what an idle member takes.
    let small_pages = rustix::thread::disable_transparent_huge_pages(true);
    let Arguments { args, metrics_address } = Arguments::parse();
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(LOGGED));
    let colour = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(LogWriter::default).with_ansi(colour);
    match args.log_format {
        LogFormat::Text => log.fmt_fields(trellis_proto::log_fields::EscapedFields).init(),
        LogFormat::Json => log.json().init(),
    }
    if let Err(error) = small_pages {
        tracing::warn!(%error, "cannot disable transparent huge pages; memory use may be higher");
    }
    trellis_proto::tls::install_crypto();
    let mut runtime = match workers() {
        // This thread itself: nothing is handed from one to another.
        1 => Builder::new_current_thread(),
        several => {
            let mut runtime = Builder::new_multi_thread();
            runtime.worker_threads(several);
            runtime
        }
    };
    runtime.thread_stack_size(THREAD_STACK_BYTES).enable_all().build()?.block_on(serve(args, metrics_address))
}

async fn serve(args: Args, metrics_address: monitoring::Address) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let (mut term, mut int) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let told = stop.clone();
    tokio::spawn(async move {
        tokio::select! { _ = term.recv() => {}, _ = int.recv() => {} }
        told.cancel();
    });
    let settings = tokio::select! {
        settings = Settings::wait(&args) => settings,
        () = stop.cancelled() => return Ok(()),
    };
    tokio::spawn(address::track(settings.config_dir.clone(), settings.data_dir.clone()));
    let (config_dir, node, restart) = (settings.config_dir.clone(), settings.node.clone(), stop.clone());
    tokio::spawn(async move {
        address::changed(&config_dir, &node).await;
        restart.cancel();
    });
    let credentials = settings.credentials.clone();
    let running = match run::start(settings, stop.clone()).await {
        Ok(running) => running,
        Err(RunError::Stopped) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    tokio::spawn(monitoring::serve(metrics_address, ports::CONTROL_PLANE_METRICS, running.monitor(credentials)));
    notify(READY);
    let failed = tokio::select! {
        () = running.failed() => true,
        () = running.tell_alive() => true,
        () = running.restart_needed() => false,
        () = stop.cancelled() => false,
    };
    notify(STOPPING);
    let failure = running.consensus.failure();
    running.shutdown().await;
    anyhow::ensure!(!failed, "Raft stopped unexpectedly: {}", failure.as_deref().unwrap_or("see the log"));
    Ok(())
}
