//! `node check-rollback`, which `install.sh --rollback` runs. It uses the node's certificate, since a worker has no context.

use std::path::PathBuf;

use serde_json::Value;
use trellis_proto::api::RollbackVerdict::{self, Impossible, Possible, Unknown};
use trellis_proto::client::Connection;
use trellis_proto::file;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::tls::{ClientTls, Credentials};
use trellis_proto::version::{self, HOLD_REQUEST_FILE, ROLLBACK_LEVEL};

use crate::error::{CONFLICT, CliError, UNAVAILABLE};
use crate::output;
use crate::verbs::cluster::upgrade;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Directory of the node configuration
    #[arg(long, default_value = "/etc/trellis", env = "TRELLIS_CONFIG_DIR", value_name = "DIR")]
    config_dir: PathBuf,
    /// Data directory
    #[arg(long, default_value = "/var/lib/trellis", value_name = "DIR")]
    data_dir: PathBuf,
    /// Highest feature level of the release to return to
    #[arg(long, default_value_t = ROLLBACK_LEVEL, value_name = "LEVEL",
        value_parser = clap::value_parser!(u32).range(1..=i64::from(ROLLBACK_LEVEL)))]
    to_level: u32,
}

pub(crate) async fn run(args: &Args) -> Result<(), CliError> {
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
    if args.to_level < ROLLBACK_LEVEL {
        let previous = version::first_release(ROLLBACK_LEVEL);
        return Ok((Impossible, format!("this release can only return to {previous}; restore a backup instead")));
    }
    let config = NodeConfig::load(&args.config_dir).map_err(CliError::local)?;
    let role = if config.is_worker() { "agent" } else { "member" };
    let credentials = Credentials::load(&args.config_dir.join("pki"), role);
    let credentials = credentials.map_err(|error| CliError::Local(format!("{error}: run this as root")))?;
    let member_dir = args.data_dir.join("control-plane");
    let member = file::read::<Value>(&member_dir.join("member.json"), u32::MAX).map_err(CliError::local)?;
    let recorded_level = member.and_then(|member| u32::try_from(member["version"].as_u64()?).ok());
    if let Some(level) = recorded_level.filter(|level| *level > args.to_level) {
        return Ok(too_high("this member", level, args.to_level));
    }
    // The new control plane may be unable to start, and then cannot be queried.
    let is_only_member = config.members.iter().all(|member| member.name == config.node_name);
    let is_pinned = is_only_member && member_dir.join(HOLD_REQUEST_FILE).exists();
    if is_pinned && recorded_level == Some(ROLLBACK_LEVEL) {
        return Ok((Possible, format!("the only member has stayed at feature level {ROLLBACK_LEVEL}")));
    }
    let tls = ClientTls::to_member(&credentials).map_err(CliError::local)?;
    let report = upgrade::report(&Connection::new(config.api_endpoints(), tls)).await?;
    Ok(by_report(&report, args.to_level))
}

fn by_report(report: &upgrade::Report, to_level: u32) -> (RollbackVerdict, String) {
    let level = report.status.feature_level;
    if level > to_level {
        too_high("the cluster", level, to_level)
    } else if report.is_member_at_level || report.status.rollback() == Possible {
        (Possible, at_level(level))
    } else {
        (report.status.rollback(), report.status.rollback_obstacles.join("; "))
    }
}

fn too_high(subject: &str, level: u32, to_level: u32) -> (RollbackVerdict, String) {
    (Impossible, format!("{subject} is at feature level {level}, and that release only supports {to_level}"))
}

fn at_level(level: u32) -> String {
    format!("the cluster is at feature level {level}")
}

#[cfg(test)]
mod tests {
    use trellis_proto::api::UpgradeStatus;

    use super::*;

    #[test]
    fn a_members_verdict_counts_only_for_the_release_that_it_is_about() {
        for (feature_level, is_member_at_level, verdict, to_level, expected) in [
            (9, false, Possible, 9, Possible),
            (9, false, Unknown, 9, Unknown),
            (9, true, Impossible, 9, Possible),
            (10, true, Impossible, 9, Impossible),
            (10, false, Possible, 9, Impossible),
        ] {
            let status = UpgradeStatus { feature_level, rollback: verdict.into(), ..UpgradeStatus::default() };
            let report = upgrade::Report { status, is_member_at_level };
            assert_eq!(by_report(&report, to_level).0, expected, "{:?} to level {to_level}", report.status);
        }
    }
}
