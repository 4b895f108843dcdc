//! `describe replicaset`.

use serde_json::Value;

use super::Description;

pub fn describe(set: &Value, out: &mut Description<'_>) {
    let desired = set["spec"]["replicas"].as_i64().unwrap_or(1);
    let [current, ready, available] =
        ["replicas", "readyReplicas", "availableReplicas"].map(|field| set["status"][field].as_i64().unwrap_or(0));
    out.field("Replicas", format!("{current} current / {desired} desired, {ready} ready, {available} available"));
}
