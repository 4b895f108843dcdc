//! Warns that a backup has copied the volumes of replicas at different instants.

use std::collections::HashMap;

use trellis_proto::backup::Volume;

use crate::output;

/// Call it for a backup during which Pods were running.
pub(super) fn warn(volumes: &[Volume]) {
    let claims = volumes.iter().filter(|volume| volume.is_included()).map(|volume| volume.id.claim.as_str());
    if let Some([first, second]) = first_replicas(claims).map(|pair| pair.map(output::escaped)) {
        eprintln!(
            "Warning: the volumes of replicas, such as {first} and {second}, were copied at different instants. If they \
             belong to a running replicated database, its replicas may disagree after a restore. Stop it during the \
             backup, or use its own backup tool."
        );
    }
}

/// Two claims whose names differ only in an ordinal, as those of a StatefulSet do.
fn first_replicas<'a>(claims: impl IntoIterator<Item = &'a str>) -> Option<[&'a str; 2]> {
    let mut by_prefix = HashMap::new();
    claims.into_iter().find_map(|claim| {
        let (prefix, _) = claim.rsplit_once('-').filter(|(_, ordinal)| ordinal.parse::<u32>().is_ok())?;
        by_prefix.insert(prefix, claim).filter(|earlier| *earlier != claim).map(|earlier| [earlier, claim])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_share_a_namespace_and_a_name_up_to_the_ordinal() {
        assert_eq!(first_replicas(["a/data-db-0", "a/wal-db-0", "a/data-db-1"]), Some(["a/data-db-0", "a/data-db-1"]));
        assert_eq!(first_replicas(["a/db-0", "a/db-0", "b/db-1", "a/db-logs", "", ""]), None);
    }
}
