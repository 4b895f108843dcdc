//! `cluster recover`: makes a working cluster from one surviving member.

use std::path::PathBuf;

use futures::future::join_all;
use tonic::{Code, Status};
use trellis_proto::api::StatusReply;
use trellis_proto::recovery::Source;

use super::{context, prompt, rebuild, salvage};
use crate::error::CliError;
use crate::machine::services;

/// Arguments of `cluster recover`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Recover from this member although another one may have more recent writes
    #[arg(long)]
    force: bool,
    /// If this member's log is damaged, keep what precedes the damage and list the lost writes
    #[arg(long)]
    salvage: bool,
    /// Directory of the node configuration
    #[arg(long, default_value = "/etc/trellis", env = "TRELLIS_CONFIG_DIR", value_name = "DIR")]
    config_dir: PathBuf,
}

/// Recovers from this machine's data.
pub(crate) async fn run(args: &Args) -> Result<(), CliError> {
    let dir = &args.config_dir;
    let (config, credentials) = context::member(dir)?;
    rebuild::check_idle(dir)?;
    let statuses = config.members.iter().map(|member| rebuild::status_of(&member.api_address, &credentials));
    let names = config.members.iter().map(|member| member.name.as_str());
    let answers: Vec<_> = names.zip(join_all(statuses).await).collect();
    check(&config.node_name, &answers, args.force)
        .map_err(|why| CliError::Local(format!("{why}; nothing was changed")))?;
    let mut consequences = format!(
        "{:?} will become the only member of cluster {:?}, and the other members will be locked out. Writes that this \
         member has not received are lost. Continue only if the others are down, not merely unreachable from here.",
        config.node_name, config.cluster_name
    );
    if args.salvage {
        consequences += " If its log is damaged, all writes after the damage are lost too, and Pods created since are \
                         stopped. The damaged files are kept.";
    }
    prompt::confirm(args.yes, &consequences)?;
    services::start(dir)?;
    let mut request = rebuild::request(dir, Source::LocalData)?;
    request.salvage = args.salvage;
    let id = rebuild::submit(dir, &request)?;
    let rebuilt = rebuild::wait_for_report(dir, &id).await?;
    if args.salvage {
        salvage::report(&rebuilt)?;
    }
    rebuild::finish(&config, &credentials, &rebuilt, "recovered").await
}

/// Refuses a recovery that is unnecessary, or that would lose more than it must.
fn check(own: &str, answers: &[(&str, Result<StatusReply, Status>)], force: bool) -> Result<(), String> {
    let mut logs = Vec::new();
    for (name, answer) in answers {
        match answer {
            Ok(status) if status.leader_id != 0 => {
                return Err(format!(
                    "member {name:?} has quorum, so the cluster needs no recovery (`trellis cluster remove` removes a \
                     lost member)"
                ));
            }
            Ok(status) => logs.push(((status.last_log_term, status.last_log_index), *name == own, name)),
            Err(refusal) if refusal.code() == Code::PermissionDenied => return Err(refusal.message().to_owned()),
            Err(_) => {}
        }
    }
    // Raft's order: a deposed leader's longer log may lack committed entries of a later term.
    // Among equals this member sorts last.
    match logs.into_iter().max() {
        Some((_, false, name)) if !force => Err(format!(
            "member {name:?} is running and may have more recent writes: run the command there, or pass --force"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_the_most_recent_survivor_of_a_cluster_without_quorum_recovers() {
        let at = |last_log_index| Ok(StatusReply { last_log_index, ..StatusReply::default() });
        let down = || Err(Status::unavailable("no answer"));
        let check = |own, other, force| check("n1", &[("n1", own), ("n2", other), ("n3", down())], force);
        for (own, other) in [(at(9), down()), (at(9), at(9)), (at(9), at(8)), (down(), down())] {
            check(own, other, false).unwrap();
        }
        for own in [|| Ok(StatusReply::default()), || Err(Status::unavailable("no answer"))] {
            assert!(check(own(), at(9), false).unwrap_err().contains("\"n2\" is running"));
            check(own(), at(9), true).unwrap();
        }
        let later_term = || Ok(StatusReply { last_log_term: 2, last_log_index: 5, ..StatusReply::default() });
        check(later_term(), at(9), false).unwrap();
        assert!(check(at(9), later_term(), false).unwrap_err().contains("\"n2\" is running"));
        let led = Ok(StatusReply { leader_id: 2, ..StatusReply::default() });
        assert!(check(at(9), led, true).unwrap_err().contains("needs no recovery"));
        assert_eq!(check(down(), Err(Status::permission_denied("locked out")), true).unwrap_err(), "locked out");
    }
}
