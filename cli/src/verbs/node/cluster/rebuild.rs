//! What `cluster recover` and `cluster restore` share: asking this machine's control plane to rebuild its data as a
//! cluster of one member. [`trellis_proto::recovery`] describes the exchange.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tonic::Status;
use trellis_proto::api::{StatusReply, StatusRequest};
use trellis_proto::client::{Connection, request_id};
use trellis_proto::file;
use trellis_proto::identity::Identity;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::patience::stretched;
use trellis_proto::pki;
use trellis_proto::recovery::{
    ACCEPTED_FILE, REPORT_FILE, REQUEST_FILE, Rebuilt, Report, Request, RequestFile, SNAPSHOT_FILE, Source, VERSION,
};
use trellis_proto::tls::{ClientTls, Credentials};
use zeroize::Zeroizing;

use super::upgrade;
use crate::error::{CliError, about};
use crate::machine::durable;
use crate::platform::terminal;

/// A running control plane restarts first, which takes a few seconds.
const ACCEPT_WITHIN: Duration = Duration::from_secs(30);
const REBUILD_WITHIN: Duration = Duration::from_secs(600);
const SERVE_WITHIN: Duration = Duration::from_secs(120);
/// A member without quorum looks for a leader for 1.5 s before it answers.
const STATUS_WITHIN: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(100);

/// Asks one member, once.
pub(crate) async fn status_of(api_address: &str, credentials: &Arc<Credentials>) -> Result<StatusReply, Status> {
    let tls = ClientTls::to_member(credentials).map_err(|e| Status::internal(e.to_string()))?;
    let mut client = Connection::new(vec![format!("https://{api_address}")], tls).cluster();
    let reply = tokio::time::timeout(stretched(STATUS_WITHIN), client.status(StatusRequest {})).await;
    Ok(reply.map_err(|_| Status::unavailable("no answer"))??.into_inner())
}

async fn held_level(api_address: &str, credentials: &Arc<Credentials>) -> Option<u32> {
    let connection = Connection::new(vec![format!("https://{api_address}")], ClientTls::to_member(credentials).ok()?);
    let status = upgrade::call(&connection, upgrade::Action::Status { output: None }).await.ok()?;
    status.held.then_some(status.feature_level)
}

/// Refuses to start a second rebuild.
pub(crate) fn check_idle(config_dir: &Path) -> Result<(), CliError> {
    if config_dir.join(ACCEPTED_FILE).exists() {
        return Err(CliError::Local(
            "a recovery or restore is already in progress here; see the log of trellis-control-plane".into(),
        ));
    }
    Ok(())
}

/// The hash by which the cluster knows a private key.
pub(crate) fn key_hash(key_pem: &str) -> Result<String, CliError> {
    // The subject does not matter.
    pki::request_with(&Identity::admin(), key_pem).and_then(|csr| pki::request_key(&csr)).map_err(CliError::local)
}

/// A new request, with this machine's keys.
pub(crate) fn request(config_dir: &Path, source: Source) -> Result<RequestFile, CliError> {
    let mut machine_keys = Vec::new();
    for path in ["pki/agent.key", "pki/netd.key"].map(|name| config_dir.join(name)) {
        if path.exists() {
            machine_keys.push(key_hash(&Zeroizing::new(fs::read_to_string(&path).map_err(about(&path))?))?);
        }
    }
    let request = Request { version: VERSION, id: request_id(), source, machine_keys, administrator_key: None };
    Ok(RequestFile::new(request, Vec::new()))
}

/// Leaves a request for the control plane, and returns its ID.
pub(crate) fn submit(config_dir: &Path, file: &RequestFile) -> Result<String, CliError> {
    file::write_public(&config_dir.join(REQUEST_FILE), file).map_err(CliError::local)?;
    Ok(file.request.id.clone())
}

/// Takes a request back. Returns `false` if the control plane has accepted it already.
pub(crate) fn withdraw(config_dir: &Path) -> bool {
    let withdrawn = fs::remove_file(config_dir.join(REQUEST_FILE)).is_ok();
    if withdrawn {
        drop(fs::remove_file(config_dir.join(SNAPSHOT_FILE)));
        drop(fs::remove_file(config_dir.join(trellis_proto::rotation::SNAPSHOT_KEY_FILE)));
        if let Err(error) = durable::sync(config_dir) {
            eprintln!("Warning: the request may return after a power cut: {}: {error}", config_dir.display());
        }
    }
    withdrawn
}

/// Ends the program at SIGTERM or SIGHUP, as by default, but without leaving a request and its snapshot behind.
fn withdraw_when_terminated(config_dir: &Path) {
    let Ok(signal) = terminal::ending_signal() else { return };
    let config_dir = config_dir.to_owned();
    tokio::spawn(async move {
        let code = signal.await;
        withdraw(&config_dir);
        std::process::exit(code.into());
    });
}

/// Waits for the report. A request that is not accepted in time is withdrawn, so that it cannot take effect later.
pub(crate) async fn wait_for_report(config_dir: &Path, id: &str) -> Result<Rebuilt, CliError> {
    let started = Instant::now();
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    withdraw_when_terminated(config_dir);
    loop {
        // An unreadable report is an earlier one, which the control plane replaces.
        let report = file::read::<Report>(&config_dir.join(REPORT_FILE), VERSION).ok().flatten();
        if let Some(report) = report.filter(|report| report.id == id) {
            return report.result.map_err(|why| CliError::Local(format!("{why}; nothing was changed")));
        }
        if started.elapsed() >= stretched(ACCEPT_WITHIN) && withdraw(config_dir) {
            return Err(CliError::Local(
                "trellis-control-plane did not accept the request, so nothing was changed; check that it runs here and \
                 is of this release"
                    .into(),
            ));
        }
        if started.elapsed() >= stretched(REBUILD_WITHIN) {
            return Err(CliError::Timeout("waiting for trellis-control-plane, which continues; see its log".into()));
        }
        tokio::select! {
            () = tokio::time::sleep(POLL) => {}
            _ = &mut interrupt => {
                let state = if withdraw(config_dir) { "nothing was changed" } else { "the control plane continues" };
                return Err(CliError::Local(format!("interrupted; {state}")));
            }
        }
    }
}

/// Waits until the rebuilt member leads, and prints what was `done` and what to do next.
pub(crate) async fn finish(
    config: &NodeConfig,
    credentials: &Arc<Credentials>,
    rebuilt: &Rebuilt,
    done: &str,
) -> Result<(), CliError> {
    // First, because the wait may fail.
    if let Some(restored) = &rebuilt.access {
        eprintln!("{}", restored.lines().join("\n"));
    }
    let own = config.members.iter().find(|member| member.name == config.node_name);
    let address = own.map(|member| member.api_address.as_str()).unwrap_or_default();
    let leads = async {
        while !status_of(address, credentials).await.is_ok_and(|status| status.leader_id == rebuilt.member_id) {
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::select! {
        () = leads => {}
        () = tokio::time::sleep(stretched(SERVE_WITHIN)) => {
            return Err(CliError::Timeout(format!("waiting for the API of the {done} cluster; see the control plane's log")));
        }
        _ = tokio::signal::ctrl_c() => return Err(CliError::Local(format!("interrupted; the cluster was {done}"))),
    }
    eprintln!(
        "Cluster {:?} was {done} with {} objects. {:?} is its only member.",
        config.cluster_name, rebuilt.objects, config.node_name
    );
    if let Some(level) = held_level(address, credentials).await {
        eprintln!("The feature level is held at {level} until `trellis cluster upgrade finalize`.");
    }
    if let Some(directory) = &rebuilt.previous_data {
        eprintln!("This member's previous data is in {directory}; delete it when you no longer need it.");
    }
    if !rebuilt.locked_out.is_empty() {
        eprintln!("The other members are locked out. For each one that is running again:");
        rebuilt.locked_out.iter().for_each(|name| eprintln!("  trellis cluster add {name}"));
    }
    Ok(())
}
