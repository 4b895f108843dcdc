//! `node check-rollback`, which `install.sh --rollback` runs. It uses the node's certificate, since a worker has no context.

use std::path::{Path, PathBuf};

use serde_json::Value;
use trellis_model::dual_stack;
use trellis_proto::api::RollbackVerdict::{self, Impossible, Possible, Unknown};
use trellis_proto::client::Connection;
use trellis_proto::file;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::tls::{ClientTls, Credentials};
use trellis_proto::version::{HOLD_REQUEST_FILE, OLDEST_ROLLBACK_LEVEL, ROLLBACK_LEVEL};

use crate::error::{CONFLICT, CliError, UNAVAILABLE};
use crate::output;
use crate::verbs::cluster::upgrade;

#[derive(clap::Args, Debug)]
pub struct Args {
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
    let recorded_level = member.and_then(|member| u32::try_from(member["version"].as_u64()?).ok());
    if let Some(level) = recorded_level.filter(|level| *level > args.to_level) {
        return Ok(too_high("this member", level, args.to_level));
    }
    if let Some(why) = ipv6_obstacle(&args.data_dir, args.to_level) {
        return Ok((Impossible, why));
    }
    // The new control plane may be unable to start, and then cannot be queried.
    let is_only_member = config.members.iter().all(|member| member.name == config.node_name);
    let is_pinned = is_only_member && member_dir.join(HOLD_REQUEST_FILE).exists();
    if let Some(level) = recorded_level.filter(|level| is_pinned && *level >= OLDEST_ROLLBACK_LEVEL) {
        return Ok((Possible, format!("the only member has stayed at feature level {level}")));
    }
    let tls = ClientTls::to_member(&credentials).map_err(CliError::local)?;
    let report = upgrade::report(&Connection::new(config.api_endpoints(), tls)).await?;
    Ok(by_report(&report, args.to_level))
}

/// It reads netd's file, because neither netd nor the cluster may answer.
fn ipv6_obstacle(data_dir: &Path, to_level: u32) -> Option<String> {
    if to_level >= dual_stack::FEATURE_LEVEL {
        return None;
    }
    let allocations = file::read::<Value>(&data_dir.join("netd/ipam.json"), u32::MAX).ok()??;
    let count = allocations["dualStack"].as_array()?.len();
    (count > 0).then(|| format!("{count} of this node's Pods have an IPv6 address, and that release has no IPv6"))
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
    fn pods_with_ipv6_rule_out_only_a_release_without_it() -> std::io::Result<()> {
        let data = tempfile::tempdir()?;
        assert_eq!(ipv6_obstacle(data.path(), 8), None);
        std::fs::create_dir(data.path().join("netd"))?;
        std::fs::write(data.path().join("netd/ipam.json"), r#"{"version": 2, "dualStack": ["10.244.1.7"]}"#)?;
        assert!(ipv6_obstacle(data.path(), 8).is_some_and(|why| why.starts_with("1 of this node's Pods")));
        assert_eq!(ipv6_obstacle(data.path(), 9), None);
        Ok(())
    }

    #[test]
    fn a_members_verdict_counts_only_for_the_release_that_it_is_about() {
        for (feature_level, is_member_at_level, verdict, to_level, expected) in [
            (4, false, Possible, 4, Possible),
            (4, false, Unknown, 4, Unknown),
            (4, false, Possible, 3, Impossible),
            (4, true, Impossible, 4, Possible),
            (3, false, Impossible, 3, Impossible),
            (5, true, Impossible, 4, Impossible),
            (5, false, Possible, 4, Impossible),
        ] {
            let status = UpgradeStatus { feature_level, rollback: verdict.into(), ..UpgradeStatus::default() };
            let report = upgrade::Report { status, is_member_at_level };
            assert_eq!(by_report(&report, to_level).0, expected, "{:?} to level {to_level}", report.status);
        }
    }
}
