//! `describe horizontalpodautoscaler`.

use serde_json::Value;

use super::Description;

pub fn describe(autoscaler: &Value, out: &mut Description<'_>) {
    out.columns(&["Reference", "Targets"]);
    let [min, max] = ["minReplicas", "maxReplicas"].map(|field| autoscaler["spec"][field].as_i64().unwrap_or(1));
    let [current, desired] =
        ["currentReplicas", "desiredReplicas"].map(|field| autoscaler["status"][field].as_i64().unwrap_or(0));
    out.field("Replicas", format!("{current} current / {desired} desired ({min} to {max})"));
}
