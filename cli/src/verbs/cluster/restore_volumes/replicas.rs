//! Keeps a restore from putting back only some replicas of a StatefulSet.

use trellis_backup::format::Volume;
use trellis_proto::api::backup_volume_end::State;

use crate::error::CliError;
use crate::output::escaped;

/// Claims are `NAMESPACE/NAME`.
pub(super) fn refuse_mixed_ages(restored: &[&str], kept: &[&str], command: &str) -> Result<(), CliError> {
    let Some([claim, newer]) = related(restored, kept, series) else { return Ok(()) };
    Err(CliError::Local(format!(
        "{claim} would go back to the backup while its replica {newer} keeps its data. Nothing was changed. \
         Name the claims that are to go back together: `{command} --claim {claim} --claim {newer}`."
    )))
}

/// For a restore of all of a backup's volumes. Those that it could not read, or that opted out, keep their current data.
pub(in crate::verbs::cluster) fn check_left_out(volumes: &[Volume], allow_partial: bool) -> Result<(), CliError> {
    let claims = |state: State| -> Vec<&str> {
        let matching = volumes.iter().filter(|volume| volume.end.state() == state);
        matching.map(|volume| volume.id.claim.as_str()).collect()
    };
    let kept = [claims(State::Unavailable), claims(State::Excluded)].concat();
    check_partial(&claims(State::Included), &kept, allow_partial)
}

fn check_partial(restored: &[&str], kept: &[&str], allow_partial: bool) -> Result<(), CliError> {
    if let Some([claim, newer]) = related(restored, kept, series).filter(|_| !allow_partial) {
        return Err(CliError::Local(format!(
            "{claim} would go back to the backup, which has no data of its replica {newer}. Nothing was changed. Use a \
             complete backup; or, if that replica's data is lost or you will discard it, pass --allow-partial."
        )));
    }
    if let Some([claim, newer]) = related(restored, kept, namespace) {
        eprintln!(
            "Warning: {claim} goes back to the backup while {newer} keeps its current data. An application that uses \
             both can be inconsistent."
        );
    }
    Ok(())
}

/// A restored and a kept claim with the same key, safe for a terminal.
fn related(restored: &[&str], kept: &[&str], key: fn(&str) -> Option<&str>) -> Option<[String; 2]> {
    restored.iter().filter(|claim| key(claim).is_some()).find_map(|claim| {
        let other = kept.iter().find(|kept| key(kept) == key(claim))?;
        Some([claim, other].map(|name| escaped(name).to_string()))
    })
}

fn namespace(claim: &str) -> Option<&str> {
    claim.split_once('/').map(|(namespace, _)| namespace)
}

/// A StatefulSet's claim without its ordinal.
fn series(claim: &str) -> Option<&str> {
    claim.rsplit_once('-').filter(|(_, ordinal)| ordinal.parse::<u32>().is_ok()).map(|(series, _)| series)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_without_one_replica_is_restored_only_on_request() {
        let refused = check_partial(&["a/data-db-0"], &["a/data-db-1"], false);
        assert!(refused.is_err_and(|error| error.to_string().contains("--allow-partial")));
        assert!(check_partial(&["a/data-db-0"], &["a/data-db-1"], true).is_ok());
        assert!(check_partial(&["a/data-db-0"], &["a/logs", "b/data-db-1"], false).is_ok());
    }

    #[test]
    fn only_claims_of_one_series_must_go_back_together() {
        assert!(refuse_mixed_ages(&["a/data-db-1"], &["a/data-db-0"], "restore").is_err());
        assert!(refuse_mixed_ages(&["a/data-db-1", "a/x"], &["b/data-db-0", "a/data-web-0", "a/y"], "restore").is_ok());
    }
}
