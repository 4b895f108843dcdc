//! `describe deployment`.

use serde_json::Value;

use super::Description;

pub fn describe(deployment: &Value, out: &mut Description<'_>) {
    let desired = deployment["spec"]["replicas"].as_i64().unwrap_or(1);
    let [updated, total, available, unavailable] =
        ["updatedReplicas", "replicas", "availableReplicas", "unavailableReplicas"]
            .map(|field| deployment["status"][field].as_i64().unwrap_or(0));
    out.field(
        "Replicas",
        format!(
            "{desired} desired | {updated} updated | {total} total | {available} available | {unavailable} unavailable"
        ),
    );
}
