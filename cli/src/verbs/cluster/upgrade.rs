//! `cluster upgrade`: upgrading all nodes, and holding the feature level so that this can be rolled back.

mod fleet;
mod old_workloads;
mod plan;
#[cfg(test)]
mod plan_tests;
mod pod;
mod release;

use std::time::Duration;

use serde_json::{Value, json};
use tonic::{Response, Status};
use trellis_proto::api::cluster_client::ClusterClient;
use trellis_proto::api::upgrades_client::UpgradesClient;
use trellis_proto::api::{
    DaemonVersion, FinalizeUpgradeRequest, GetUpgradeRequest, HoldUpgradeRequest, NodeVersions, RollbackVerdict,
    StatusRequest, UpgradeStatus,
};
use trellis_proto::client::{Chan, Connection};
use trellis_proto::patience::stretched;
use trellis_proto::version;

use crate::error::CliError;
use crate::global::Global;
use crate::output::{self, Format, table};
use crate::session::Session;
use crate::yaml;

const TIMEOUT: Duration = Duration::from_secs(15);
const FINALIZE_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Install a release on all nodes, one at a time; repeat it to resume. It holds the feature level, and never finalizes.
    Run(fleet::Args),
    #[command(flatten)]
    Level(Action),
}

#[derive(clap::Subcommand, Debug, Clone, Copy)]
pub(crate) enum Action {
    /// Keep the cluster at its feature level, so that the upgrade can be rolled back
    Hold,
    /// Show each daemon's version, and whether a rollback is possible
    Status {
        /// Output format
        #[arg(short, long, value_enum)]
        output: Option<Format>,
    },
    /// Remove the hold and raise the feature level; this cannot be undone
    Finalize {
        /// Also if a node's agent or netd is older or unreachable
        #[arg(long)]
        force: bool,
    },
}

pub(crate) async fn run(global: &Global, command: Command) -> Result<(), CliError> {
    let action = match command {
        Command::Run(args) => return fleet::run(global, args).await,
        Command::Level(action) => action,
    };
    // This adds missing members to the context, which is therefore opened again: only one of them may be upgraded.
    super::members::ask(&Session::open(global)).await?;
    let session = Session::open(global);
    let conn = session.conn()?;
    let status = match action {
        Action::Status { .. } => report(conn).await?.status,
        Action::Hold => {
            let held = call(conn, action).await?;
            report(conn).await.map_or(held, |report| report.status)
        }
        Action::Finalize { .. } => call(conn, action).await?,
    };
    if matches!(action, Action::Hold) && status.feature_level >= status.target_level {
        eprintln!("Warning: the cluster is at its highest feature level, so the hold only affects the next upgrade");
    }
    output::print(&match action {
        Action::Status { output: Some(Format::Json) } => output::json_text(&to_json(&status)),
        Action::Status { output: Some(Format::Yaml) } => yaml::write(&to_json(&status)),
        Action::Status { output: Some(Format::Name) } => status.nodes.iter().map(|n| n.name.clone() + "\n").collect(),
        Action::Status { .. } => format!("{}\n{}", summary(&status), versions_table(&status)),
        Action::Hold | Action::Finalize { .. } => summary(&status),
    })
}

/// One member's status.
pub(crate) struct Report {
    pub status: UpgradeStatus,
    /// The member supports no level above the cluster's. It keeps the level from rising, and its own verdict is about
    /// the upgrade before this one.
    pub is_member_at_level: bool,
}

/// Prefers a member that has been upgraded.
pub(crate) async fn report(conn: &Connection) -> Result<Report, Status> {
    let mut fallback = None;
    for _ in conn.endpoints() {
        match conn.call_within(stretched(TIMEOUT), ask_member).await {
            Ok(mut report) if report.is_member_at_level && report.status.feature_level < report.status.target_level => {
                report.status.set_rollback(RollbackVerdict::Possible);
                report.status.rollback_obstacles.clear();
                fallback = Some(report);
            }
            Ok(report) => return Ok(report),
            Err(status) => return fallback.ok_or(status),
        }
        conn.next_endpoint();
    }
    fallback.ok_or_else(|| Status::unavailable("the context names no member"))
}

async fn ask_member(chan: Chan) -> Result<Report, Status> {
    let status = UpgradesClient::new(chan.clone()).get(GetUpgradeRequest {}).await?.into_inner();
    let member = ClusterClient::new(chan).status(StatusRequest {}).await?.into_inner();
    let is_member_at_level = version::feature_level(&member.version) == Some(status.feature_level);
    Ok(Report { status, is_member_at_level })
}

pub(crate) async fn call(conn: &Connection, action: Action) -> Result<UpgradeStatus, Status> {
    let limit = if matches!(action, Action::Finalize { .. }) { FINALIZE_TIMEOUT } else { TIMEOUT };
    Ok(conn.call_within(stretched(limit), |chan| send(chan, action)).await?.into_inner())
}

async fn send(chan: Chan, action: Action) -> Result<Response<UpgradeStatus>, Status> {
    let mut client = UpgradesClient::new(chan);
    match action {
        Action::Hold => client.hold(HoldUpgradeRequest {}).await,
        Action::Status { .. } => client.get(GetUpgradeRequest {}).await,
        Action::Finalize { force } => client.finalize(FinalizeUpgradeRequest { force }).await,
    }
}

fn verdict(status: &UpgradeStatus) -> &'static str {
    match status.rollback() {
        RollbackVerdict::Possible => "possible",
        RollbackVerdict::Impossible => "not possible",
        RollbackVerdict::Unknown => "unknown",
    }
}

fn summary(status: &UpgradeStatus) -> String {
    let (level, target) = (status.feature_level, status.target_level);
    let outlook = match (status.held, level < target) {
        (true, true) => format!(", held; `trellis cluster upgrade finalize` raises it to {target}"),
        (true, false) => ", held".to_owned(),
        (false, true) => format!(", not held; it rises to {target} with the last member, which ends the rollback"),
        (false, false) => String::new(),
    };
    let previous = version::first_release(level.min(target.saturating_sub(1)));
    let mut lines = vec![format!("Feature level:  {level}{outlook}")];
    lines.push(format!("Rollback:       {} (to {previous})", verdict(status)));
    lines.extend(status.rollback_obstacles.iter().map(|why| format!("                {why}")));
    lines.push(match status.finalize_obstacles.len() {
        0 => "Daemons:        all upgraded".to_owned(),
        count => format!("Daemons:        {count} older or unreachable"),
    });
    output::escaped(&lines.join("\n")) + "\n"
}

fn versions_table(status: &UpgradeStatus) -> String {
    let cell = |daemon: &Option<DaemonVersion>| match daemon {
        None => "-".to_owned(),
        Some(daemon) if daemon.version.is_empty() => "<unknown>".to_owned(),
        Some(daemon) if daemon.reachable => output::escaped(&daemon.version),
        Some(daemon) => format!("{} (last reported)", output::escaped(&daemon.version)),
    };
    let row = |node: &NodeVersions| vec![node.name.clone(), cell(&node.member), cell(&node.agent), cell(&node.netd)];
    let rows: Vec<Vec<String>> = status.nodes.iter().map(row).collect();
    table::render(["NODE", "CONTROL-PLANE", "AGENT", "NETD"], &rows)
}

fn to_json(status: &UpgradeStatus) -> Value {
    let daemon = |daemon: &Option<DaemonVersion>| {
        daemon.as_ref().map(|daemon| json!({"version": daemon.version, "reachable": daemon.reachable}))
    };
    let node = |node: &NodeVersions| {
        json!({"name": node.name, "controlPlane": daemon(&node.member), "agent": daemon(&node.agent),
            "netd": daemon(&node.netd)})
    };
    json!({"featureLevel": status.feature_level, "targetLevel": status.target_level, "held": status.held,
        "rollback": verdict(status), "rollbackObstacles": status.rollback_obstacles,
        "finalizeObstacles": status.finalize_obstacles, "nodes": status.nodes.iter().map(node).collect::<Vec<_>>()})
}
