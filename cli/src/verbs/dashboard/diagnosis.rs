//! Runs `why` on everything in view, for the causes of problems, and for those that no status shows.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trellis_diagnose::{Problem, Scope};

use super::Dashboard;
use super::response::{self, Response};
use crate::error::CliError;
use crate::kinds::builtin;
use crate::verbs::{cluster, why};

pub(super) async fn respond(dashboard: &Dashboard) -> Response {
    match read(dashboard).await {
        Ok(diagnosis) => response::json(&diagnosis),
        Err(error) => response::failure(&error),
    }
}

/// The page's key for `[NAMESPACE/]kind/name`.
fn key_of(default_namespace: &str, object: &str) -> Option<String> {
    let mut parts = object.rsplit('/');
    let (name, kind) = (parts.next()?, parts.next()?);
    let kind = builtin::all().iter().find(|known| known.name().eq_ignore_ascii_case(kind))?;
    Some(format!("{kind}/{}/{name}", parts.next().unwrap_or(default_namespace)))
}

async fn read(dashboard: &Dashboard) -> Result<Value, CliError> {
    let session = &dashboard.session;
    let sees_all_pods = |source: &Value| source["state"] == "live" && source["namespace"].is_null();
    let all_namespaces = dashboard.store.borrow().get("source/Pod").is_some_and(sees_all_pods);
    let scope = if all_namespaces {
        Scope::Cluster(cluster::health(session).await?)
    } else {
        Scope::Namespace(session.namespace.clone())
    };
    let survey = why::survey(session, scope).await?;
    let (mut problems, mut refreshed) = (Vec::new(), BTreeSet::new());
    // The page lists transient problems by itself while they last.
    for Problem { namespace, object, finding, affects, .. } in
        survey.problems.iter().filter(|p| !p.finding.is_transient())
    {
        let Some(key) = key_of(namespace, object) else { continue };
        let default_namespace = survey.namespace.as_deref().unwrap_or_default();
        let affects: Vec<String> = affects.iter().filter_map(|object| key_of(default_namespace, object)).collect();
        let via: Vec<String> =
            finding.path.iter().filter_map(|step| key_of(namespace, step.split_once(": ")?.0)).collect();
        let mut texts = [finding.cause.clone(), finding.fix.clone()];
        // A cause may have been found in another namespace than the object's.
        for quoted in BTreeSet::from([namespace, &finding.origin.namespace]) {
            if refreshed.insert(quoted) {
                dashboard.secrets.refresh(session, &json!({"metadata": {"namespace": quoted}})).await?;
            }
            texts = dashboard
                .secrets
                .with(quoted, |redactor| texts.each_ref().map(|text| redactor.redact(text).into_owned()));
        }
        let ([cause, fix], problem) = (texts, json!(finding));
        problems.push(json!({
            "key": key, "cause": cause, "fix": fix, "certainty": problem["certainty"], "past": problem["past"] == true,
            "affects": affects, "via": via,
        }));
    }
    Ok(json!({"problems": problems, "isComplete": survey.omitted == 0 && survey.unexamined == 0}))
}
