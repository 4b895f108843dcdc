//! Checks that the Pods of restored claims get a node. A cordon, a taint or a smaller node can keep them from their data.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trellis_client::object::{Named, Parts, items, text};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::resources::is_finished;
use trellis_model::{conditions, storage};

use super::{Args, is_refusal, message};
use crate::error::CliError;
use crate::session::{Query, Session};
use crate::verbs::cluster::left_out::bullets;

const POLL_PERIOD: Duration = Duration::from_millis(500);
/// A controller may be about to replace a Pod that the restore has removed.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// `claims` are NAMESPACE/NAME.
pub(crate) async fn await_scheduling(session: &Session, claims: &[&str], args: &Args) -> Result<(), CliError> {
    let (started, claims) = (Instant::now(), claims.iter().filter_map(|claim| claim.split_once('/')).collect());
    let timeout = if args.ignore_unschedulable { REPLACEMENT_TIMEOUT } else { Duration::from_secs(args.node_timeout) };
    let waiting = loop {
        let is_last = started.elapsed() >= timeout;
        match pods_near(session, &claims).await.map(|pods| Users::of(&claims, &pods)) {
            Ok(users) if users.used_claims < claims.len() && started.elapsed() < REPLACEMENT_TIMEOUT => {}
            Ok(users) if users.waiting.is_empty() => return Ok(()),
            Ok(users) if is_last => break bullets(users.waiting),
            Err(error) if is_refusal(&error) => {
                eprintln!("Warning: cannot check whether the Pods can be scheduled: {}", message(&error));
                return Ok(());
            }
            Err(error) if is_last => {
                let why = message(&error);
                return Err(CliError::Local(format!("the data is in place, but its Pods cannot be checked: {why}")));
            }
            _ => {}
        }
        sleep(POLL_PERIOD).await;
    };
    let text = format!(
        "the data is in place, but these Pods have no node:\n{waiting}`trellis why -A` names the fix, such as `trellis \
         uncordon NODE`. The restore need not be repeated."
    );
    if args.ignore_unschedulable {
        eprintln!("Warning: {text}");
        return Ok(());
    }
    Err(CliError::Local(text))
}

type Claims<'a> = BTreeSet<(&'a str, &'a str)>;

/// The Pods in the claims' Namespaces.
async fn pods_near(session: &Session, claims: &Claims<'_>) -> Result<Vec<Pod>, CliError> {
    let mut pods = Vec::new();
    for namespace in claims.iter().map(|(namespace, _)| *namespace).collect::<BTreeSet<_>>() {
        pods.extend(session.list_typed::<Pod>(&Query::in_namespace(namespace)).await?);
    }
    Ok(pods)
}

struct Users {
    used_claims: usize,
    /// Each Pod without a node, with the scheduler's reason.
    waiting: Vec<String>,
}

impl Users {
    fn of(claims: &Claims<'_>, pods: &[Pod]) -> Self {
        let (mut used, mut waiting) = (BTreeSet::new(), Vec::new());
        for pod in pods.iter().filter(|pod| !is_finished(pod) && pod.metadata.deletion_timestamp.is_none()) {
            let namespace = pod.namespace();
            let mut own: Vec<String> = storage::claims_of(pod).map(|(_, claim)| claim).collect();
            own.retain(|claim| claims.contains(&(namespace, claim.as_str())));
            if !own.is_empty() && needs_node(pod) {
                let scheduled = conditions::find(pod.status().conditions.as_ref(), "PodScheduled");
                let why = scheduled.and_then(|condition| condition.message.as_deref());
                waiting.push(format!("{namespace}/{}: {}", pod.name(), why.unwrap_or("not scheduled yet")));
            }
            used.extend(own.into_iter().map(|claim| (namespace, claim)));
        }
        Self { used_claims: used.len(), waiting }
    }
}

/// A gated Pod waits on purpose.
fn needs_node(pod: &Pod) -> bool {
    text(&pod.spec().node_name).is_empty() && items(&pod.spec().scheduling_gates).len() == 0
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn only_unscheduled_pods_of_the_restored_claims_wait() {
        for (patch, expected) in [
            (json!({}), &["shop/db-0: cordoned"][..]),
            (json!({"spec": {"nodeName": "n1"}}), &[]),
            (json!({"spec": {"schedulingGates": [{"name": "later"}]}}), &[]),
            (json!({"metadata": {"namespace": "bank"}}), &[]),
            (json!({"status": {"phase": "Succeeded"}}), &[]),
        ] {
            let mut pod = json!({"metadata": {"namespace": "shop", "name": "db-0"},
                "spec": {"containers": [], "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "db"}}]},
                "status": {"conditions": [{"type": "PodScheduled", "status": "False", "message": "cordoned"}]}});
            trellis_model::merge::rfc7386(&mut pod, &patch);
            let users = Users::of(&[("shop", "db")].into(), &[serde_json::from_value(pod).unwrap()]);
            assert_eq!(users.waiting, expected, "{patch}");
        }
    }
}
