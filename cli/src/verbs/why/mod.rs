//! `why`: follows an object's symptom to its cause, and suggests a fix.
//!
//! Each module examines one kind and may hand over to the next: a Service to its Pods, a Pod to its claim or node.

mod admission;
mod autoscaler;
mod cache;
pub mod certificates;
mod claim;
mod containers;
mod csi;
mod dependencies;
mod hosts;
mod ingress;
mod lookup;
mod node;
mod pod;
mod policy;
mod ports;
mod references;
mod report;
mod scheduling;
mod service;
mod stateful_set;
mod summary;
mod survey;
mod volume;
mod workload;

use std::sync::Arc;

use futures::future::BoxFuture;
use serde_json::Value;

use self::cache::{Cache, Extent};
use self::lookup::{Lookup, Scope};
pub(super) use self::report::Report;
pub(super) use self::summary::Survey;
use crate::cli::Global;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Session, identity};
use crate::{output, target};

pub const EXAMPLES: &str = "Examples:
  trellis why                         # everything that is wrong in the namespace
  trellis why -A                      # and in the cluster
  trellis why deployment/web
  trellis why service/web
  trellis why pod/web-1 -o json";

/// Arguments of `why`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// A workload, Pod, Service, Ingress, NetworkPolicy, autoscaler, claim or Node [default: the whole namespace]
    #[arg(value_name = "TYPE/NAME | TYPE NAME", num_args = 1..=2)]
    object: Vec<String>,
    /// Examine all namespaces, the nodes and the control plane
    #[arg(short = 'A', long, conflicts_with = "object")]
    all_namespaces: bool,
    /// Output format [default: text]
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

/// Prints the diagnosis. Finding a problem is not a failure.
pub async fn run(global: &Global, args: Args) -> Result<(), CliError> {
    let session = Session::open(global);
    if args.object.is_empty() {
        return print(&args, &survey(&session, args.all_namespaces).await?);
    }
    let (kind, name) = match &target::parse(session.kinds().await?, &args.object)?[..] {
        [target::Target { kind, name: Some(name), .. }] => (*kind, name.clone()),
        _ => return Err(CliError::Usage("name one object, such as deployment/web".into())),
    };
    let object = session.get(kind, &session.namespace, &name).await?;
    let mut report = examine(&session, kind, &object).await?;
    if kind == Kind::NODE {
        let control_plane = certificates::ControlPlane::fetch(&session).await?;
        report.findings.extend(control_plane.of_authorities(jiff::Timestamp::now()));
    }
    print(&args, &report)
}

fn print(args: &Args, result: &(impl serde::Serialize + std::fmt::Display)) -> Result<(), CliError> {
    match args.output {
        Some(_) => output::print(&output::json_text(&serde_json::to_value(result).map_err(CliError::local)?)),
        None => output::print(&output::escaped(&result.to_string())),
    }
}

/// Diagnoses one object, in its own namespace. A kind that cannot be diagnosed is a usage error.
pub(super) fn examine<'a>(
    session: &'a Session,
    kind: Kind,
    object: &'a Value,
) -> BoxFuture<'a, Result<Report, CliError>> {
    Box::pin(async move {
        let kind = session.kinds().await?.complete(kind);
        let session = if kind.namespaced() { session.in_namespace(identity(object).0) } else { session.clone() };
        let scope = Scope::new(Arc::new(Cache::new(Extent::Object)));
        diagnose(Lookup::new(&session, &scope), kind, object).await
    })
}

/// Finds everything that is wrong in the session's namespace, or in the cluster.
pub(super) fn survey(session: &Session, all_namespaces: bool) -> BoxFuture<'_, Result<Survey, CliError>> {
    Box::pin(survey::survey(session, all_namespaces))
}

/// The future is boxed because it is large, and a survey holds one for every object.
fn diagnose<'a>(lookup: Lookup<'a>, kind: Kind, object: &'a Value) -> BoxFuture<'a, Result<Report, CliError>> {
    Box::pin(async move {
        let mut report = match kind.id() {
            ("", "Pod") => pod::examine(lookup, object).await?,
            ("", "Service") => service::examine(lookup, object).await?,
            ("", "PersistentVolumeClaim") => claim::examine(lookup, object).await?,
            ("", "Node") => {
                lookup.checked("it is Ready, has its network, is under no pressure and is not cordoned");
                node::examine(object)
            }
            ("apps", "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet")
            | ("batch", "Job" | "CronJob")
            | ("", "ReplicationController") => workload::examine(lookup, kind, object).await?,
            ("networking.k8s.io", "NetworkPolicy") => policy::examine(lookup, object).await?,
            ("networking.k8s.io", "Ingress") => ingress::examine(lookup, object).await?,
            ("autoscaling", "HorizontalPodAutoscaler") => autoscaler::examine(lookup, object),
            _ => {
                return Err(CliError::Usage(format!(
                    "cannot diagnose a {kind}; name a workload, Pod, Service, Ingress, NetworkPolicy, \
                     HorizontalPodAutoscaler, PersistentVolumeClaim or Node"
                )));
            }
        };
        let checks = lookup.checks().clone();
        report.skipped = checks.skipped;
        if report.findings.is_empty() {
            report.checked = checks.checked;
        }
        Ok(report)
    })
}
