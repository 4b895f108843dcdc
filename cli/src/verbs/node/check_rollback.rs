//! `node check-rollback`, which `install.sh --rollback` runs. It uses the node's certificate, since a worker has no context.

use std::path::PathBuf;

use serde_json::Value;
use trellis_proto::api::RollbackVerdict::{self, Impossible, Possible, Unknown};
use trellis_proto::client::Connection;
use trellis_proto::file;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::tls::{ClientTls, Credentials};
use trellis_proto::version::{HOLD_REQUEST_FILE, ROLLBACK_LEVEL};

use crate::error::{CONFLICT, CliError, UNAVAILABLE};
use crate::output;
use crate::session::Session;
use crate::verbs::cluster::{members, upgrade};

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Directory of the node configuration
    #[arg(long, default_value = "/etc/trellis", env = "TRELLIS_CONFIG_DIR", value_name = "DIR")]
    config_dir: PathBuf,
    /// Data directory
    #[arg(long, default_value = "/var/lib/trellis", value_name = "DIR")]
    data_dir: PathBuf,
}

pub async fn run(args: &Args) -> Result<(), CliError> {
    let (verdict, why) = judge(args).await?;
    let (code, problem) = match verdict {
        Possible => return output::print(&format!("A rollback is possible: {why}.\n")),
        Impossible => (CONFLICT, "cannot roll back to the previous release"),
        Unknown => (UNAVAILABLE, "cannot tell whether a rollback is safe"),
    };
    eprintln!("error: {problem}: {why}");
    Err(CliError::Exit(code))
}

async fn judge(args: &Args) -> Result<(RollbackVerdict, String), CliError> {
    let config = NodeConfig::load(&args.config_dir).map_err(CliError::local)?;
    let role = if config.is_worker() { "agent" } else { "member" };
    let credentials = Credentials::load(&args.config_dir.join("pki"), role);
    let credentials = credentials.map_err(|error| CliError::Local(format!("{error}: run this as root")))?;
    let member_dir = args.data_dir.join("control-plane");
    let member = file::read::<Value>(&member_dir.join("member.json"), u32::MAX).map_err(CliError::local)?;
    let recorded_level = member.and_then(|member| member["version"].as_u64());
    if let Some(level) = recorded_level.filter(|level| *level > u64::from(ROLLBACK_LEVEL)) {
        let why = format!("this member is at feature level {level}, and that release only supports {ROLLBACK_LEVEL}");
        return Ok((Impossible, why));
    }
    // The new control plane may be unable to start, and then cannot be queried.
    let is_only_member = config.members.iter().all(|member| member.name == config.node_name);
    if is_only_member && recorded_level == Some(ROLLBACK_LEVEL.into()) && member_dir.join(HOLD_REQUEST_FILE).exists() {
        return Ok((Possible, format!("the only member has stayed at feature level {ROLLBACK_LEVEL}")));
    }
    let tls = ClientTls::to_member(&credentials).map_err(CliError::local)?;
    ask_cluster(Connection::new(config.api_endpoints(), tls)).await
}

async fn ask_cluster(conn: Connection) -> Result<(RollbackVerdict, String), CliError> {
    if let Some(status) = upgrade::call(&conn, upgrade::Action::Status { output: None }).await? {
        return Ok(match status.rollback() {
            Possible if status.feature_level == ROLLBACK_LEVEL => (Possible, at_level(ROLLBACK_LEVEL)),
            // A later member's verdict is about another release.
            Possible => (Impossible, at_level(status.feature_level)),
            verdict => (verdict, status.rollback_obstacles.join("; ")),
        });
    }
    // The level cannot rise past a member of an earlier release.
    let status = members::ask(&Session::with_connection(conn)).await?;
    if !status.note.is_empty() {
        return Ok((Unknown, status.note));
    }
    let verdict = if status.feature_level == ROLLBACK_LEVEL { Possible } else { Unknown };
    let level = at_level(status.feature_level.max(1));
    Ok((verdict, format!("{level}; objects were not checked, because only members of that release answer")))
}

fn at_level(level: u32) -> String {
    format!("the cluster is at feature level {level}")
}
