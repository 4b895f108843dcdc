//! `describe statefulset`.

use serde_json::Value;

use super::Description;
use super::generic::plain;

pub fn describe(set: &Value, out: &mut Description<'_>) {
    let desired = set["spec"]["replicas"].as_i64().unwrap_or(1);
    let [total, updated, ready, available] = ["replicas", "updatedReplicas", "readyReplicas", "availableReplicas"]
        .map(|field| set["status"][field].as_i64().unwrap_or(0));
    out.field(
        "Replicas",
        format!("{desired} desired | {total} total | {updated} updated | {ready} ready | {available} available"),
    );
    let strategy = &set["spec"]["updateStrategy"];
    out.field("Update Strategy", plain(&strategy["type"]));
    if let Some(partition) = strategy["rollingUpdate"]["partition"].as_i64().filter(|partition| *partition > 0) {
        out.field("Partition", partition.to_string());
    }
}
