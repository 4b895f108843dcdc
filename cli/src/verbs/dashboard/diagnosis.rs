//! Runs `why` on everything in view, for the problems that no status shows, such as a wrong target port.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::response::{self, Response};
use super::{Dashboard, items, text};
use crate::error::CliError;
use crate::kinds::builtin;
use crate::verbs::why;

/// These end by themselves, and the page lists them while they last.
const TRANSIENT: [&str; 2] = ["Starting", "Terminating"];

pub(super) async fn respond(dashboard: &Dashboard) -> Response {
    match read(dashboard).await {
        Ok(diagnosis) => response::json(&diagnosis),
        Err(error) => response::failure(&error),
    }
}

async fn read(dashboard: &Dashboard) -> Result<Value, CliError> {
    let session = &dashboard.session;
    let sees_all_pods = |source: &Value| source["state"] == "live" && source["namespace"].is_null();
    let all_namespaces = dashboard.store.borrow().get("source/Pod").is_some_and(sees_all_pods);
    let survey = json!(why::survey(session, all_namespaces).await?);

    let (mut problems, mut refreshed) = (Vec::new(), BTreeSet::new());
    for problem in items(&survey["problems"]).filter(|problem| !TRANSIENT.contains(&text(&problem["reason"]))) {
        let namespace = text(&problem["namespace"]);
        let Some((kind, name)) = text(&problem["object"]).split_once('/') else { continue };
        let Some(kind) = builtin::all().iter().find(|known| known.name().eq_ignore_ascii_case(kind)) else { continue };
        if refreshed.insert(namespace) {
            dashboard.secrets.refresh(session, &json!({"metadata": {"namespace": namespace}})).await?;
        }
        let cause = dashboard.secrets.with(namespace, |redactor| redactor.redact(text(&problem["cause"])));
        problems.push(json!({"key": format!("{kind}/{namespace}/{name}"), "cause": cause, "fix": problem["fix"]}));
    }
    Ok(json!({"problems": problems, "isComplete": survey["omitted"] == 0 && survey["unexamined"] == 0}))
}
