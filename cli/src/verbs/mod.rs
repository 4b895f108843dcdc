//! One verb per file: its arguments, its examples, and what it does.

pub mod api_resources;
pub mod apply;
pub mod attach;
pub mod auth;
pub mod autoscale;
pub mod check;
mod choice;
pub mod cluster;
pub mod cluster_info;
pub mod completion;
mod concurrent;
pub mod config;
mod container;
pub mod cordon;
pub mod cp;
pub mod create;
pub mod dashboard;
pub mod debug;
pub mod delete;
pub mod describe;
pub mod diff;
pub mod drain;
pub mod edit;
pub mod events;
pub mod exec;
pub mod explain;
pub mod expose;
pub mod get;
pub mod image;
pub mod label;
pub mod logs;
pub mod net;
#[cfg_attr(not(target_os = "linux"), path = "node/unavailable.rs")]
pub mod node;
pub mod patch;
pub mod port_forward;
mod printer;
pub mod replace;
pub mod rollout;
pub mod run;
pub mod scale;
pub mod set;
pub mod taint;
pub mod top;
mod until;
pub mod version;
pub mod volume;
pub mod wait;
pub mod why;
mod write;

use std::time::Duration;

use futures::StreamExt;
use serde_json::Value;
use tokio::time::Instant;
use trellis_client::PatchParams;
use trellis_client::k8s_openapi::api::{core::v1::Pod, core::v1::Service, discovery::v1::EndpointSlice};
use trellis_client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use trellis_client::object::{Named, Parts, text};
use trellis_model::conditions;
use trellis_proto::api::EventType;

use self::concurrent::Subject;
use self::until::Seen;
use crate::error::CliError;
use crate::kinds::{self, Kind};
use crate::object::{condition, typed};
use crate::selector::SelectorFlag;
use crate::session::{Query, Session, identity, unless_changed};
use crate::target::Target;

/// Objects that the targets and the selector mean. Of those that are named and not to be had the failures are
/// told; the others are not held up by them.
async fn select(
    session: &Session,
    targets: &[Target],
    labels: Option<&SelectorFlag>,
    failures: &mut Failures,
) -> Result<Vec<(Kind, Value)>, CliError> {
    session.conn()?;
    let mut out = Vec::new();
    let mut results = concurrent::calls(
        targets,
        |t| Subject::named(t.kind, t.namespace.as_deref().unwrap_or_default(), t.name.as_deref().unwrap_or_default()),
        |t| objects_of(session, t, labels),
    );
    while let Some((target, result)) = results.next().await {
        let found = if target.name.is_some() { failures.take(result)?.unwrap_or_default() } else { result? };
        out.extend(found.into_iter().map(|object| (target.kind, object)));
    }
    if out.is_empty() && failures.count == 0 {
        nothing_found(session, targets, false);
    }
    Ok(out)
}

async fn objects_of(session: &Session, target: &Target, labels: Option<&SelectorFlag>) -> Result<Vec<Value>, CliError> {
    if let Some(name) = &target.name {
        let namespace = target.namespace.as_deref().unwrap_or(&session.namespace);
        return Ok(vec![session.get(target.kind, namespace, name).await?]);
    }
    let query = Query {
        namespace: session.namespace_for(target.kind, false),
        labels: crate::selector::query_text(labels),
        ..Default::default()
    };
    Ok(session.list(target.kind, &query).await?.0)
}

/// Like [`select`], for verbs that do nothing unless each of the named is there.
async fn select_all(
    session: &Session,
    targets: &[Target],
    labels: Option<&SelectorFlag>,
) -> Result<Vec<(Kind, Value)>, CliError> {
    let mut failures = Failures::new();
    let found = select(session, targets, labels, &mut failures).await?;
    failures.end().map(|()| found)
}

fn nothing_found(session: &Session, targets: &[Target], all_namespaces: bool) {
    if !all_namespaces && targets.iter().any(|t| t.kind.namespaced()) {
        eprintln!("No resources found in {} namespace.", session.namespace);
    } else {
        eprintln!("No resources found");
    }
}

/// The named Pod, or the best of the Pods that the named workload or Service selects.
async fn pod_of(session: &Session, kind: Kind, name: &str) -> Result<Pod, CliError> {
    pods_of(session, kind, name).await.map(|(best, _)| best)
}

/// So long a workload's first Pod is waited for: the controllers make it moments after the workload.
const FIRST_POD_WITHIN: Duration = Duration::from_secs(20);

/// The same, and all the Pods that it was chosen from.
async fn pods_of(session: &Session, kind: Kind, name: &str) -> Result<(Pod, Vec<Pod>), CliError> {
    let object = session.get(kind, &session.namespace, name).await?;
    if kind == Kind::POD {
        return Ok((typed(&object)?, vec![typed(&object)?]));
    }
    let selector = kind.selector_of(&object);
    let selector = selector.ok_or_else(|| CliError::Usage(format!("{kind} {name:?} has no Pod selector")))?;
    let labels = kinds::selector_text(selector)?;
    let namespace = Some(identity(&object).0.to_owned());
    let query = Query { namespace, labels, ..Default::default() };
    let patience = if object["spec"]["replicas"] == 0 { Duration::ZERO } else { FIRST_POD_WITHIN };
    let mut pods: Vec<Pod> = Vec::new();
    until::follow(session, Kind::POD, &query, Some(Instant::now() + patience), |seen| {
        match seen {
            Seen::All(items) => pods = items.iter().map(typed).collect::<Result<_, _>>()?,
            Seen::Change(c) if c.event != EventType::Deleted => pods.push(typed(&c.object)?),
            Seen::Change(_) => {}
        }
        Ok(!pods.is_empty())
    })
    .await?;
    let best = pods.iter().min_by_key(|p| usefulness(p));
    let best = best.ok_or_else(|| CliError::Local(format!("{} {name:?} has no Pods", kind.name())))?;
    Ok((best.clone(), pods))
}

/// The least is the best to talk to: one that stays before one that goes, then ready, then running.
fn usefulness(pod: &Pod) -> (bool, bool, bool) {
    let ready = conditions::is_true(pod.status().conditions.as_ref(), "Ready");
    (pod.is_deleted(), !ready, text(&pod.status().phase) != "Running")
}

/// The exit code of errors that have none in common.
const MIXED: u8 = 1;

/// Tells an error and goes on; the caller ends with the errors' exit code where they have one in common, with 1
/// otherwise.
struct Failures {
    code: Option<u8>,
    count: usize,
}

impl Failures {
    fn new() -> Self {
        Failures { code: None, count: 0 }
    }

    /// Begins with what was found before anything was done.
    fn of(errors: &[CliError]) -> Self {
        let mut all = Failures::new();
        errors.iter().for_each(|e| all.add(e));
        all
    }

    fn add(&mut self, e: &CliError) {
        crate::output::print_message(&crate::output::coloured_error(&e.to_string()));
        let code = e.exit_code();
        self.code = Some(self.code.filter(|c| *c != code).map_or(code, |_| MIXED));
        self.count += 1;
    }

    /// The answer, or none after telling why. What ends everything is handed back: nobody answers, and would not
    /// to what is asked next; or the reader of our output has gone.
    fn take<T>(&mut self, result: Result<T, CliError>) -> Result<Option<T>, CliError> {
        match result {
            Ok(answer) => Ok(Some(answer)),
            Err(e) if e.is_unreachable() || matches!(e, CliError::Exit(_)) => Err(e),
            Err(e) => {
                self.add(&e);
                Ok(None)
            }
        }
    }

    /// Says before it which of several files or nodes it is about.
    fn add_of(&mut self, e: &CliError, origin: Option<&str>) {
        if let Some(origin) = origin {
            eprintln!("{origin}:");
        }
        self.add(e);
    }

    fn end(self) -> Result<(), CliError> {
        self.code.map_or(Ok(()), |code| Err(CliError::Exit(code)))
    }
}

/// Only try, on the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum DryRun {
    /// Persist the change
    #[default]
    #[value(alias = "false")]
    None,
    /// Send the request to the server without persisting it
    Server,
    /// Like server, but create and run contact no server
    #[value(alias = "true")]
    Client,
}

impl DryRun {
    fn is_on(self) -> bool {
        self != DryRun::None
    }

    /// Verbs use kubectl's names of field managers, so that both clients count as the same writer.
    fn patch_params(self, manager: &str) -> PatchParams {
        PatchParams { dry_run: self.is_on(), field_manager: Some(manager.to_owned()), ..PatchParams::default() }
    }

    fn suffix(self) -> &'static str {
        match self {
            DryRun::None => "",
            DryRun::Server => " (server dry run)",
            DryRun::Client => " (dry run)",
        }
    }
}

/// `/tmp` is often in memory.
fn temporary_file() -> std::io::Result<std::fs::File> {
    let directory = std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into());
    tempfile::tempfile_in(directory).or_else(|_| tempfile::tempfile())
}

async fn slices_of(session: &Session, service: &Service) -> Result<Vec<EndpointSlice>, CliError> {
    let labels = format!("kubernetes.io/service-name={}", service.name());
    session.list_typed(&Query { labels, ..Query::in_namespace(service.namespace()) }).await
}

fn service_condition<'a>(service: &'a Service, type_: &str) -> Option<&'a Condition> {
    service.status().conditions.iter().flatten().find(|condition| condition.type_ == type_)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;
    use tonic::Status;

    #[test]
    fn failures_end_with_the_code_that_they_have_in_common() {
        let missing = || CliError::from(Status::not_found("x"));
        let conflict = || CliError::from(Status::aborted("x"));
        let local = || CliError::Local("x".into());
        for (errors, want) in [
            (vec![], None),
            (vec![missing()], Some(3)),
            (vec![missing(), missing(), missing()], Some(3)),
            (vec![missing(), conflict()], Some(1)),
            (vec![missing(), conflict(), conflict()], Some(1)),
            (vec![local(), missing()], Some(1)),
        ] {
            let got = Failures::of(&errors).end().err().map(|e| e.exit_code());
            assert_eq!(got, want, "{errors:?}");
        }
    }

    #[tokio::test]
    async fn an_edit_is_made_anew_of_what_was_changed_meanwhile() {
        for (conflicts, want) in [(0, Ok(1)), (4, Ok(5)), (5, Err(4))] {
            let mut tries = 0;
            let done = unless_changed(async || {
                tries += 1;
                if tries > conflicts { Ok(tries) } else { Err(Status::aborted("changed").into()) }
            });
            assert_eq!(done.await.map_err(|e| e.exit_code()), want, "{conflicts}");
        }
        let mut tries = 0;
        let refused = unless_changed(async || {
            tries += 1;
            Err::<(), _>(Status::not_found("x").into())
        });
        assert!(refused.await.is_err());
        assert_eq!(tries, 1, "nothing but a conflict is tried again");
    }

    #[test]
    fn of_a_workloads_pods_one_that_stays_and_answers_is_talked_to() {
        let pod = |name: &str, gone: bool, ready: &str, phase: &str| {
            let mut pod = json!({"metadata": {"name": name},
                "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}});
            if gone {
                pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            }
            typed::<Pod>(&pod).unwrap()
        };
        let mut pods = vec![
            pod("going", true, "True", "Running"),
            pod("pending", false, "False", "Pending"),
            pod("running", false, "False", "Running"),
            pod("ready", false, "True", "Running"),
        ];
        for want in ["ready", "running", "pending", "going"] {
            let best = pods.iter().min_by_key(|p| usefulness(p)).map(Named::name);
            assert_eq!(best, Some(want));
            pods.pop();
        }
    }

    #[test]
    fn what_one_object_lacks_holds_up_no_other_and_what_ends_everything_does() {
        let mut failures = Failures::new();
        assert!(matches!(failures.take(Ok(7)), Ok(Some(7))));
        assert!(matches!(failures.take::<()>(Err(Status::not_found("x").into())), Ok(None)));
        assert!(failures.take::<()>(Err(Status::unavailable("x").into())).is_err());
        assert!(failures.take::<()>(Err(CliError::Exit(0))).is_err());
        assert_eq!(failures.count, 1);
        assert_eq!(failures.end().err().map(|e| e.exit_code()), Some(3));
    }
}
