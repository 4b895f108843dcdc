//! `why`: follows an object's symptom to its cause, and suggests a fix.

use futures::future::BoxFuture;
use serde_json::Value;
use trellis_diagnose::{Error, Report, Scope, Survey, Url, gateway_api};
use trellis_model::{AnyObject, Resource};

use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::Session;
use crate::verbs::cluster;
use crate::{output, target};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis why                         # everything that is wrong in the namespace
  trellis why -A                      # and in the cluster
  trellis why web                     # whatever has this name
  trellis why deployment/web
  trellis why service/web
  trellis why https://shop.example.com/cart
  trellis why pod/web-1 -o json";

/// Arguments of `why`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// A URL, workload, Pod, Service, Ingress, Gateway, route, NetworkPolicy, autoscaler, claim, Namespace or Node [default: the whole namespace]
    #[arg(value_name = "NAME | TYPE/NAME | TYPE NAME", num_args = 1..=2)]
    object: Vec<String>,
    /// Examine all namespaces, the nodes and the control plane
    #[arg(short = 'A', long, conflicts_with = "object")]
    all_namespaces: bool,
    /// Output format [default: text]
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

/// Prints the diagnosis. Finding a problem is not a failure.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    if args.all_namespaces {
        return cluster_wide(&session, &args).await;
    }
    let causes = cluster::write_problems(&session).await;
    let stale = |cause| format!("the control plane has a problem, so the objects' status may be out of date: {cause}");
    let warnings: Vec<String> = causes.iter().map(stale).collect();
    let outcome = diagnose(&session, &args, &warnings).await;
    if outcome.is_err() {
        warnings.iter().for_each(|warning| output::print_message(&format!("Warning: {warning}")));
    }
    outcome
}

async fn cluster_wide(session: &Session, args: &Args) -> Result<(), CliError> {
    let health = cluster::health(session).await?;
    let problems = health.problems();
    let found = survey(session, Scope::Cluster(health)).await;
    if found.is_err() {
        // They are likely to be the reason.
        problems.iter().for_each(|problem| eprint!("{problem}"));
    }
    print(args, &found?)
}

/// Adds `warnings` to each result.
async fn diagnose(session: &Session, args: &Args, warnings: &[String]) -> Result<(), CliError> {
    if args.object.is_empty() {
        let mut found = survey(session, Scope::Namespace(session.namespace.clone())).await?;
        found.warnings.extend_from_slice(warnings);
        return print(args, &found);
    }
    let mut reports = examine_named(session, args).await?;
    // "No problem found" must not read as the conclusion of another object's report.
    reports.sort_by_key(|report| !report.is_clean());
    for (index, report) in reports.iter_mut().enumerate() {
        if index > 0 {
            output::print("\n")?;
        }
        report.warnings.extend_from_slice(warnings);
        print(args, report)?;
    }
    Ok(())
}

async fn examine_named(session: &Session, args: &Args) -> Result<Vec<Report>, CliError> {
    if let [word] = &args.object[..]
        && word.contains("://")
    {
        let url = word.parse::<Url>().map_err(|error| CliError::Usage(error.to_string()))?;
        let report = Box::pin(trellis_diagnose::examine_url(session.conn()?, &session.namespace, &url)).await;
        return Ok(vec![report.map_err(failure)?]);
    }
    if let [name] = &args.object[..]
        && !name.contains('/')
    {
        return by_name(session, args, name).await;
    }
    let (kind, name) = match &target::parse(session.kinds().await?, &args.object)?[..] {
        [target::Target { kind, name: Some(name), .. }] => (*kind, name.clone()),
        _ => return Err(CliError::Usage("name one object, such as deployment/web".into())),
    };
    let object = session.get(kind, &session.namespace, &name).await?;
    Ok(vec![examine(session, kind, &object).await?])
}

/// Whether the kind is completed, and searched for a name without a kind.
pub(super) fn is_usual_subject(kind: Kind) -> bool {
    let others = [Kind::SERVICE, Kind::CLAIM, Kind::NODE, Kind::INGRESS, Kind::NETWORK_POLICY, Kind::AUTOSCALER];
    others.contains(&kind) || kind.pod_spec_pointer().is_some() && kind.name() != "PodTemplate"
}

/// Diagnoses each object of this name that the user may read.
async fn by_name(session: &Session, args: &Args, name: &str) -> Result<Vec<Report>, CliError> {
    let mut found = Vec::new();
    for kind in session.kinds().await?.iter().filter(|kind| is_usual_subject(*kind)) {
        match session.get(kind, &session.namespace, name).await {
            Err(error) if error.is_not_found() || error.is_forbidden_regardless_of_quota() => {}
            object => found.push((kind, object?)),
        }
    }
    if found.is_empty() && session.kinds().await?.expand(name).is_ok() {
        return Err(CliError::Usage("name one object, such as deployment/web".into()));
    }
    if found.is_empty() {
        let message = format!("found no workload, Pod, Service or similar object named {name:?}; try TYPE/NAME");
        return Err(tonic::Status::not_found(message).into());
    }
    if found.len() > 1 && args.output.is_some() {
        let names = found.iter().map(|(kind, _)| format!("{}/{name}", kind.qualified_singular()));
        return Err(CliError::Usage(format!("--output needs one object: {}", Vec::from_iter(names).join(" or "))));
    }
    let mut reports = Vec::new();
    for (kind, object) in &found {
        reports.push(examine(session, *kind, object).await?);
    }
    Ok(reports)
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

/// Finds everything that is wrong in a namespace, or in the cluster.
pub(super) fn survey(session: &Session, scope: Scope) -> BoxFuture<'_, Result<Survey, CliError>> {
    Box::pin(async move { trellis_diagnose::survey(session.conn()?, scope).await.map_err(failure) })
}

fn failure(error: Error) -> CliError {
    match error {
        Error::Server(status) => status.into(),
        Error::UnsupportedKind(_) => CliError::Usage(error.to_string()),
    }
}
