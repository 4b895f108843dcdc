//! Waiting for new members to vote. Until they do, the cluster does not survive the loss of its first member.

use std::time::Duration;

use trellis_proto::{api::Member, patience::stretched};

use crate::{Result, base::wait, client::Api};

/// A new member copies the whole store first.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until the members with these names are voters, and have that change in their own logs.
pub(crate) fn wait_for_voters(api: &Api, names: &[&str]) -> Result<()> {
    let mut promoted_by = None;
    wait::until(&format!("{} to vote", names.join(", ")), stretched(PROMOTION_TIMEOUT), || {
        let status = api.status().map_err(|error| error.to_string())?;
        let voters = names.iter().map(|name| voter(&status.members, name)).collect::<Result<Vec<_>, _>>()?;
        // The leader calls a member a voter as soon as the change is in its own log.
        let newest = status.members.iter().map(Member::matched_log_index).fold(status.last_log_index, u64::max);
        let index = *promoted_by.get_or_insert(newest);
        let lagging = voters.iter().find(|member| member.matched_log_index() < index);
        lagging.map_or(Ok(()), |member| Err(format!("{} lacks log entry {index}", member.name)))
    })
}

/// The error is the state that [`wait::until`] reports at its deadline.
fn voter<'a>(members: &'a [Member], name: &str) -> Result<&'a Member, String> {
    match members.iter().find(|member| member.name == name) {
        None => Err(format!("{name} is not a member")),
        Some(member) if member.role == "learner" => Err(format!("{name} is a learner")),
        Some(member) => Ok(member),
    }
}
