//! Formats the entries of the trash. Times are those of the cluster's clock.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use trellis_model::table::elapsed;
use trellis_proto::api::{ListTrashReply, TrashEntry, UnreachableTrash};

use crate::output::{self, Format, escaped, table};
use crate::verbs::volume::progress::size;
use crate::yaml;

const HEADERS: [&str; 9] = ["NAMESPACE", "ID", "CLAIM", "NODE", "SIZE", "AGE", "EXPIRES", "REASON", "VOLUME"];

pub(super) fn render(trash: &ListTrashReply, format: Option<Format>, all_namespaces: bool) -> String {
    match format {
        Some(Format::Json) => output::json_text(&to_json(trash)),
        Some(Format::Yaml) => yaml::write(&to_json(trash)),
        Some(Format::Name) => trash.entries.iter().map(|entry| format!("{}\n", escaped(&entry.id))).collect(),
        Some(Format::Wide) | None => {
            let columns = usize::from(!all_namespaces)..HEADERS.len() - usize::from(format.is_none());
            let rows: Vec<_> = trash.entries.iter().map(|entry| row(trash, entry)[columns.clone()].to_vec()).collect();
            table::render(HEADERS[columns].iter().copied(), &rows)
        }
    }
}

pub(super) fn age(trash: &ListTrashReply, entry: &TrashEntry) -> Duration {
    Duration::from_millis(trash.policy.unwrap_or_default().now_millis.saturating_sub(entry.deleted_at_millis))
}

pub(super) fn ttl(trash: &ListTrashReply) -> String {
    short(Duration::from_secs(trash.policy.unwrap_or_default().ttl_seconds))
}

fn row(trash: &ListTrashReply, entry: &TrashEntry) -> [String; 9] {
    let age = age(trash, entry);
    let remaining = Duration::from_secs(trash.policy.unwrap_or_default().ttl_seconds).saturating_sub(age);
    let TrashEntry { namespace, id, claim, node, volume, .. } = entry;
    let (size, reason) = (size(entry.size_bytes), format!("{:?}", entry.reason()));
    [namespace, id, claim, node, &size, &short(age), &short(remaining), &reason, volume]
        .map(|cell| escaped(cell).replace('\n', " "))
}

fn to_json(trash: &ListTrashReply) -> Value {
    let ttl_millis = trash.policy.unwrap_or_default().ttl_seconds.saturating_mul(1000);
    let item = |entry: &TrashEntry| {
        json!({"id": entry.id, "namespace": entry.namespace, "claim": entry.claim, "claimUID": entry.claim_uid,
            "volume": entry.volume, "node": entry.node, "sizeBytes": entry.size_bytes,
            "deletedAt": timestamp(entry.deleted_at_millis).to_string(),
            "expiresAt": timestamp(entry.deleted_at_millis.saturating_add(ttl_millis)).to_string(),
            "reason": format!("{:?}", entry.reason())})
    };
    let unreachable = |node: &UnreachableTrash| json!({"node": node.node, "error": node.error});
    json!({"items": trash.entries.iter().map(item).collect::<Vec<_>>(),
        "unreachableNodes": trash.unreachable.iter().map(unreachable).collect::<Vec<_>>()})
}

/// In whole seconds, as in Kubernetes objects.
fn timestamp(unix_millis: u64) -> Timestamp {
    Timestamp::from_second((unix_millis / 1000).cast_signed()).unwrap_or(Timestamp::MAX)
}

/// As in an AGE column.
fn short(duration: Duration) -> String {
    elapsed(Some(Timestamp::UNIX_EPOCH), timestamp(duration.as_secs().saturating_mul(1000)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_shows_its_age_and_expiry() {
        let mut trash = super::super::tests::trash();
        trash.entries.drain(..5);
        let words = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let expected = "ID CLAIM NODE SIZE AGE EXPIRES REASON e6 old n2 4.0 KiB 90s 8m30s Import";
        assert_eq!(words(render(&trash, None, false)), expected);
        assert!(render(&trash, Some(Format::Wide), true).starts_with("NAMESPACE"));
        assert_eq!(to_json(&trash)["items"][0]["expiresAt"], "1970-01-01T00:10:10Z");
    }
}
