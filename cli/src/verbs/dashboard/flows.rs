//! The connections that policies dropped recently, and still forbid.

use serde::Serialize;
use serde_json::{Value, json};
use trellis_diagnose::net::flows::Verdict;
use trellis_proto::api::ListFlowsRequest;

use super::Dashboard;
use super::response::{self, Response};
use crate::error::CliError;
use crate::verbs::net::flows::heading;
use crate::verbs::net::observed::{self, Visible, human};

const WINDOW_SECONDS: u64 = 15 * 60;
const MAX_ROWS: usize = 200;

/// The flows between two workloads on one port.
#[derive(Serialize)]
struct Row {
    key: String,
    namespaces: Vec<String>,
    count: u64,
    age: String,
    reasons: Vec<Reason>,
    note: Option<&'static str>,
}

#[derive(Serialize)]
struct Reason {
    text: String,
    rule: Option<String>,
}

pub(super) async fn respond(dashboard: &Dashboard) -> Response {
    match read(dashboard).await {
        Ok(flows) => response::json(&flows),
        Err(error) => response::json(&json!({"error": super::message(&error)})),
    }
}

async fn read(dashboard: &Dashboard) -> Result<Value, CliError> {
    let session = &dashboard.session;
    let sees_all_pods = dashboard.store.borrow().get("source/Pod").is_some_and(|source| source["namespace"].is_null());
    let namespace = if sees_all_pods { String::new() } else { session.namespace.clone() };
    let request = ListFlowsRequest { namespace, denied_only: true, since_seconds: WINDOW_SECONDS, include_idle: false };
    let observed = observed::fetch(session, request).await?.observed;
    let policies = Visible::for_denied(session, &observed).await?;

    let (mut rows, mut warnings) = (Vec::<Row>::new(), observed.gaps(&[Verdict::Denied]));
    for flow in &observed.flows {
        let key = heading(flow);
        if let Some(row) = rows.iter_mut().find(|row| row.key == key) {
            row.count = row.count.saturating_add(flow.count);
            continue;
        }
        if rows.len() == MAX_ROWS {
            warnings.push(format!("only the newest {MAX_ROWS} are shown; see trellis net flows --denied"));
            break;
        }
        let explanation = policies.explain(flow);
        if explanation.is_allowed_now {
            continue;
        }
        let reasons = explanation.denials.iter().map(|denial| Reason {
            text: denial.to_string(),
            rule: denial.rule.as_ref().map(|rule| crate::yaml::write(&json!({denial.direction.to_string(): [rule]}))),
        });
        let pods = flow.source.pod().into_iter().chain(flow.destination.pod());
        rows.push(Row {
            key,
            namespaces: pods.map(|pod| pod.view.namespace.clone()).collect(),
            count: flow.count,
            age: human(flow.age),
            reasons: reasons.collect(),
            note: explanation.note,
        });
    }
    Ok(json!({"rows": rows, "warnings": warnings, "window": human(observed.window().unwrap_or_default())}))
}
