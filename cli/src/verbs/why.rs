//! `why`: follows an object's symptom to its cause, and suggests a fix.

use futures::future::BoxFuture;
use serde_json::Value;
use trellis_diagnose::{Error, Report, Scope, Survey, Url, gateway_api};
use trellis_model::{AnyObject, Resource};

use crate::error::CliError;
use crate::global::Global;
use crate::kinds::Kind;
use crate::session::Session;
use crate::verbs::cluster;
use crate::{output, target};

pub const EXAMPLES: &str = "Examples:
  trellis why                         # everything that is wrong in the namespace
  trellis why -A                      # and in the cluster
  trellis why deployment/web
  trellis why service/web
  trellis why https://shop.example.com/cart
  trellis why pod/web-1 -o json";

/// Arguments of `why`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// A URL, workload, Pod, Service, Ingress, Gateway, route, NetworkPolicy, autoscaler, claim, Namespace or Node [default: the whole namespace]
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
    if !args.all_namespaces {
        cluster::warn_if_nothing_commits(&session).await;
    }
    if args.object.is_empty() {
        return print(&args, &survey(&session, args.all_namespaces).await?);
    }
    if let [word] = &args.object[..]
        && word.contains("://")
    {
        let url = word.parse::<Url>().map_err(|error| CliError::Usage(error.to_string()))?;
        let report = Box::pin(trellis_diagnose::examine_url(session.conn()?, &session.namespace, &url)).await;
        return print(&args, &report.map_err(failure)?);
    }
    let (kind, name) = match &target::parse(session.kinds().await?, &args.object)?[..] {
        [target::Target { kind, name: Some(name), .. }] => (*kind, name.clone()),
        _ => return Err(CliError::Usage("name one object, such as deployment/web".into())),
    };
    let object = session.get(kind, &session.namespace, &name).await?;
    print(&args, &examine(&session, kind, &object).await?)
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
        if kind.group() == gateway_api::GROUP && gateway_api::is_supported(kind.name()) {
            let object = serde_json::from_value(object.clone()).map_err(CliError::local)?;
            return trellis_diagnose::examine_gateway_api(session.conn()?, &object).await.map_err(failure);
        }
        let resource = Resource::from_group_kind(kind.group(), kind.name())
            .map_err(|_| failure(Error::UnsupportedKind(kind.name())))?;
        let object = AnyObject::decode(resource, object.to_string().as_bytes()).map_err(CliError::local)?;
        trellis_diagnose::examine(session.conn()?, &object).await.map_err(failure)
    })
}

/// Finds everything that is wrong in the session's namespace, or in the cluster.
pub(super) fn survey(session: &Session, all_namespaces: bool) -> BoxFuture<'_, Result<Survey, CliError>> {
    Box::pin(async move {
        let scope = match all_namespaces {
            true => Scope::Cluster { member_problems: cluster::member_problems(session).await? },
            false => Scope::Namespace(session.namespace.clone()),
        };
        trellis_diagnose::survey(session.conn()?, scope).await.map_err(failure)
    })
}

fn failure(error: Error) -> CliError {
    match error {
        Error::Server(status) => status.into(),
        Error::UnsupportedKind(_) => CliError::Usage(error.to_string()),
    }
}
