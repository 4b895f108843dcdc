//! `describe daemonset`.

use serde_json::Value;

use super::Description;
use super::generic::plain;

pub fn describe(set: &Value, out: &mut Description<'_>) {
    out.columns(&["Node Selector"]);
    let [desired, scheduled, updated, available, misscheduled] = [
        "desiredNumberScheduled",
        "currentNumberScheduled",
        "updatedNumberScheduled",
        "numberAvailable",
        "numberMisscheduled",
    ]
    .map(|field| set["status"][field].as_i64().unwrap_or(0));
    out.field(
        "Nodes",
        format!(
            "{desired} desired | {scheduled} scheduled | {updated} updated | {available} available | \
             {misscheduled} misscheduled"
        ),
    );
    out.field("Update Strategy", plain(&set["spec"]["updateStrategy"]["type"]));
}
