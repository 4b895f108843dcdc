//! `why`: follows an object's symptom to its cause, and suggests a fix.
//!
//! Each module examines one kind and may hand over to the next: a Service to its Pods, a Pod to its claim or node.

mod admission;
mod claim;
mod containers;
mod csi;
mod lookup;
mod node;
mod pod;
mod references;
mod report;
mod scheduling;
mod service;
mod volume;
mod workload;

use self::lookup::Lookup;
use crate::cli::Global;
use crate::error::CliError;
use crate::session::Session;
use crate::{output, target};

pub const EXAMPLES: &str = "Examples:
  trellis why deployment/web
  trellis why service/web
  trellis why pod/web-1 -o json";

/// Arguments of `why`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// A workload, Pod, Service, PersistentVolumeClaim or Node
    #[arg(value_name = "TYPE/NAME | TYPE NAME", required = true, num_args = 1..=2)]
    object: Vec<String>,
    /// Output format [default: text]
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

/// Prints the diagnosis. Finding a problem is not a failure.
pub async fn run(global: &Global, args: Args) -> Result<(), CliError> {
    let session = Session::open(global);
    let (kind, name) = match &target::parse(session.kinds().await?, &args.object)?[..] {
        [target::Target { kind, name: Some(name), .. }] => (*kind, name.clone()),
        _ => return Err(CliError::Usage("name one object, such as deployment/web".into())),
    };
    let object = session.get(kind, &session.namespace, &name).await?;
    let lookup = Lookup(&session);
    let report = match kind.id() {
        ("", "Pod") => pod::examine(lookup, &object).await?,
        ("", "Service") => service::examine(lookup, &object).await?,
        ("", "PersistentVolumeClaim") => claim::examine(lookup, &object).await?,
        ("", "Node") => node::examine(&object),
        ("apps", "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet")
        | ("batch", "Job" | "CronJob")
        | ("", "ReplicationController") => workload::examine(lookup, kind, &object).await?,
        _ => {
            let why = format!("cannot diagnose a {kind}; name a workload, Pod, Service, PersistentVolumeClaim or Node");
            return Err(CliError::Usage(why));
        }
    };
    match args.output {
        Some(_) => output::print(&output::json_text(&serde_json::to_value(&report).map_err(CliError::local)?)),
        None => output::print(&output::escaped(&report.to_string())),
    }
}
