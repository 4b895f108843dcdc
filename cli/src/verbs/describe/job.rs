//! `describe job` and `describe cronjob`.

use serde_json::Value;

use super::{Description, generic};
use crate::output::columns;

pub fn describe(job: &Value, out: &mut Description<'_>) {
    out.columns(&["Status", "Completions", "Duration"]);
    let [active, ready, succeeded, failed] =
        ["active", "ready", "succeeded", "failed"].map(|field| job["status"][field].as_i64().unwrap_or(0));
    out.field("Pods Statuses", format!("{active} Active ({ready} Ready) / {succeeded} Succeeded / {failed} Failed"));
}

pub fn describe_cron_job(cron: &Value, out: &mut Description<'_>) {
    out.columns(&["Schedule", "Suspend", "Last Schedule"]);
    out.field("Time Zone", cron["spec"]["timeZone"].as_str().unwrap_or("UTC"));
    let active = cron["status"]["active"].as_array().into_iter().flatten();
    let names: Vec<String> = active.map(|job| generic::plain(&job["name"])).collect();
    out.field("Active Jobs", if names.is_empty() { columns::NONE.to_owned() } else { names.join(", ") });
}
