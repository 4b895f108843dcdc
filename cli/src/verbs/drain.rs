//! `drain`: cordon a node, then move its Pods elsewhere.

mod virtual_ips;
mod volumes;

use std::time::Duration;

use tokio::time::Instant;
use trellis_client::k8s_openapi::api::core::v1::Pod;
use trellis_client::object::{Named, Parts, items};
use trellis_client::{DeleteParams, Preconditions};
use trellis_model::resources::is_finished;

use super::until::{self, Awaited};
use super::{DryRun, Failures, cordon, select_all};
use crate::duration;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output;
use crate::selector::{SelectorFlag, query_text};
use crate::session::{Query, Session, identity};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis drain n1
  trellis drain n1 --move-volumes
  trellis drain n1 --delete-emptydir-data --force --timeout=60s";

/// How often an eviction that a PodDisruptionBudget refuses is tried again.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Arguments of `drain`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Node names
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Label selector for nodes, such as zone=a
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Also delete Pods that have no controller
    #[arg(long)]
    force: bool,
    /// Also delete Pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Leave the Pods of DaemonSets in place instead of refusing to drain
    #[arg(long)]
    ignore_daemonsets: bool,
    /// Also move the node's provisioned volumes to other nodes, so that their Pods can follow
    #[arg(long)]
    move_volumes: bool,
    /// Seconds that Pods get to terminate; -1 uses each Pod's own setting
    #[arg(long, default_value = "-1", allow_negative_numbers = true)]
    grace_period: i64,
    /// Label selector for the Pods to evict
    #[arg(long)]
    pod_selector: Option<SelectorFlag>,
    /// How long to wait; 0 means no limit
    #[arg(long, value_parser = duration::limit, default_value = "0", allow_hyphen_values = true)]
    timeout: Duration,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
}

fn full_name(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace(), pod.name())
}

fn is_daemon(pod: &Pod) -> bool {
    pod.controller().is_some_and(|owner| owner.kind == "DaemonSet")
}

/// Why a Pod stays in the way of a drain.
fn obstacle(pod: &Pod, args: &Args) -> Option<&'static str> {
    match (pod.controller().is_some(), items(&pod.spec().volumes).any(|volume| volume.empty_dir.is_some())) {
        _ if is_finished(pod) => None,
        _ if is_daemon(pod) => Some("cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore)"),
        (false, _) if !args.force => Some("cannot delete Pods that declare no controller (use --force to override)"),
        (_, true) if !args.delete_emptydir_data => {
            Some("cannot delete Pods with local storage (use --delete-emptydir-data to override)")
        }
        _ => None,
    }
}

/// What --force takes along for good.
fn warning(pods: &[Pod]) -> Option<String> {
    let names: Vec<String> = pods.iter().filter(|p| p.controller().is_none()).map(full_name).collect();
    (!names.is_empty()).then(|| format!("deleting Pods that declare no controller: {}", names.join(", ")))
}

/// Drains each node.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    args.pod_selector.as_ref().map(|flag| flag.required("--pod-selector")).transpose()?;
    let targets = cordon::targets(&args.nodes, args.selector.as_ref())?;
    let nodes = select_all(&session, &targets, args.selector.as_ref()).await?;
    for (_, node) in &nodes {
        cordon::set(&session, node, true, args.dry_run).await?;
    }
    let mut failures = Failures::new();
    for (_, node) in &nodes {
        // One that cannot be drained is no reason to leave Pods on the others.
        let drained = drain(&session, identity(node).1, &args, &mut failures).await;
        failures.take(drained)?;
    }
    failures.end()
}

/// Pods that are late are told of in `failures`.
async fn drain(session: &Session, node: &str, args: &Args, failures: &mut Failures) -> Result<(), CliError> {
    let query = Query {
        labels: query_text(args.pod_selector.as_ref()),
        fields: format!("spec.nodeName={node}"),
        ..Query::default()
    };
    let mut pods: Vec<Pod> = session.list_typed(&query).await?;
    let ignored: Vec<String> =
        pods.extract_if(.., |pod| args.ignore_daemonsets && is_daemon(pod)).map(|pod| full_name(&pod)).collect();
    if !ignored.is_empty() {
        eprintln!("Warning: ignoring DaemonSet-managed Pods: {}", ignored.join(", "));
    }
    let stuck: Vec<String> =
        pods.iter().filter_map(|p| obstacle(p, args).map(|why| format!("{why}: {}", full_name(p)))).collect();
    if !stuck.is_empty() {
        return Err(CliError::Local(format!(
            "unable to drain node {node:?}:\n  {}\nThe node stays cordoned; `trellis uncordon {node}` makes it schedulable again.",
            stuck.join("\n  ")
        )));
    }
    if let Some(lost) = warning(&pods) {
        eprintln!("Warning: {lost}");
    }
    let deadline = (!args.timeout.is_zero()).then(|| Instant::now() + args.timeout);
    if !args.dry_run.is_on() {
        virtual_ips::await_handover(session, node, deadline).await;
    }
    let local = match volumes::local_to(session, node, &pods).await {
        // The warning is a courtesy: the user may not be allowed to list volumes, or the cluster may have no such kind.
        Err(_) if !args.move_volumes => Vec::new(),
        listed => listed?,
    };
    crate::session::warn(&volumes::warnings(&local, node, args.move_volumes));
    let moves = volumes::Moves { only_mounted: args.pod_selector.is_some(), dry_run: args.dry_run.is_on(), deadline };
    let mut leaving = Vec::new();
    if args.move_volumes {
        moves.check(session, &local).await?;
        // A move refuses to stop a Pod without a controller, which --force has allowed here.
        let bare: Vec<Pod> = pods.extract_if(.., |pod| pod.controller().is_none()).collect();
        pods.retain(|pod| !moves.stops(&local, &full_name(pod)));
        leaving = evict_all(session, &bare, args, deadline).await?;
        moves.run(session, node, &local).await?;
    }
    leaving.extend(evict_all(session, &pods, args, deadline).await?);
    if args.dry_run.is_on() {
        return Ok(());
    }
    let late = until::until(session, leaving, &query.fields, deadline, |a, now| {
        let gone = a.is_gone(now);
        if gone {
            output::print(&format!("{} evicted\n", a.id()))?;
        }
        Ok(gone)
    });
    let late = late.await?;
    for a in &late {
        failures.add(&CliError::Timeout(format!("waiting for {} in namespace {} to be deleted", a.id(), a.namespace)));
    }
    if !late.is_empty() {
        return Ok(());
    }
    output::print(&format!("node/{node} drained\n"))
}

/// Evicts each Pod, and retries those that a PodDisruptionBudget protects until the deadline.
async fn evict_all(
    session: &Session,
    pods: &[Pod],
    args: &Args,
    deadline: Option<Instant>,
) -> Result<Vec<Awaited>, CliError> {
    let (mut leaving, mut pending, mut first) = (Vec::new(), Vec::from_iter(pods), true);
    loop {
        let mut refusal = None;
        for pod in std::mem::take(&mut pending) {
            let (namespace, name, uid) = (pod.namespace(), pod.name(), pod.uid());
            let (grace_period_seconds, dry_run) = (Some(args.grace_period).filter(|g| *g >= 0), args.dry_run.is_on());
            let preconditions = Preconditions::uid(uid);
            let how = DeleteParams { grace_period_seconds, preconditions, dry_run, ..DeleteParams::default() };
            if first {
                output::print(&format!("evicting pod {namespace}/{name}{}\n", args.dry_run.suffix()))?;
            }
            let api = session.api(Kind::POD, namespace)?;
            match session.run(api.evict(name, &how)).await {
                Ok(()) => leaving.push(Awaited::new(Kind::POD, namespace, name, uid)),
                Err(e) if e.is_disruption_budget() => {
                    if first {
                        eprintln!(
                            "Warning: retrying the eviction of pod {namespace}/{name}: {}",
                            output::escaped(&e.to_string())
                        );
                    }
                    pending.push(pod);
                    refusal = Some(format!("waiting to evict pod {namespace}/{name}: {e}"));
                }
                // It is gone or was replaced.
                Err(e) if e.is_not_found() || e.is_conflict() => {}
                Err(e) => return Err(e),
            }
        }
        let Some(refusal) = refusal.filter(|_| !args.dry_run.is_on()) else { return Ok(leaving) };
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(CliError::Timeout(refusal));
        }
        first = false;
        tokio::time::sleep(RETRY_PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use clap::Parser;
    use serde_json::json;

    #[derive(Parser)]
    struct P {
        #[command(flatten)]
        a: Args,
    }

    #[test]
    fn obstacles() {
        let careful = P::parse_from(["x", "n"]).a;
        let bold = P::parse_from(["x", "n", "--force", "--delete-emptydir-data"]).a;
        let obstacle = |pod: &serde_json::Value, args| obstacle(&crate::object::typed(pod).unwrap(), args);
        let bare = json!({"status":{"phase":"Running"}});
        let owned = json!({"metadata":{"ownerReferences":[{"controller":true}]}});
        let local = json!({"metadata":{"ownerReferences":[{"controller":true}]},"spec":{"volumes":[{"emptyDir":{}}]}});
        let over = json!({"status":{"phase":"Succeeded"}});
        assert!(obstacle(&bare, &careful).unwrap().contains("--force"));
        assert!(obstacle(&local, &careful).unwrap().contains("--delete-emptydir-data"));
        let daemon = json!({"metadata":{"ownerReferences":[{"controller":true,"kind":"DaemonSet"}]}});
        assert!(obstacle(&daemon, &bold).unwrap().contains("--ignore-daemonsets"));
        assert_eq!(obstacle(&owned, &careful), None);
        assert_eq!(obstacle(&over, &careful), None);
        assert!([bare, local].iter().all(|p| obstacle(p, &bold).is_none()));
    }
}
