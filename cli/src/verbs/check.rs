//! `check`: says whether manifests run on Trellis, and what they need first.

use std::path::PathBuf;

use ipnetwork::Ipv4Network;
use trellis_check::{CLUSTER_KINDS, Cluster, Inputs, Sources, Target, Verdict};
use trellis_proto::api::ListSettingsRequest;
use trellis_proto::api::cluster_settings_client::ClusterSettingsClient;
use trellis_proto::client::{Chan, ContextError, Contexts};

use crate::error::CliError;
use crate::global::Global;
use crate::manifest::read_stdin;
use crate::output;
use crate::session::{Query, Session};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis check -f homelab/                  # with its subfolders, kustomizations and charts
  trellis check -f homelab/ --fetch-charts --fail-on not-checked
  trellis check -f chart/ --values production.yaml
  kubectl get all,pvc,pv,ingress,networkpolicy -A -o yaml | trellis check --offline -f -
  trellis check -f apps/ --fail-on cannot-run -o json

Exits with 0 if everything that was checked runs unchanged, and with 1 otherwise or if nothing was checked.";

/// Arguments of `check`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// File, folder with its subfolders, or - for stdin (repeatable, or comma-separated)
    #[arg(short, long = "filename", value_name = "FILE", value_delimiter = ',', required_unless_present = "kustomize")]
    filename: Vec<PathBuf>,
    /// Build this kustomization directory, even if it has remote resources (needs kustomize or kubectl)
    #[arg(short, long, value_name = "DIR")]
    kustomize: Option<PathBuf>,
    /// Values for the charts that nothing in the input installs, as for helm (repeatable)
    #[arg(long, value_name = "FILE")]
    values: Vec<PathBuf>,
    /// Let helm download the charts that the input installs but does not contain
    #[arg(long)]
    fetch_charts: bool,
    /// Accepted as in apply; folders are always read recursively
    #[arg(short = 'R', long = "recursive", hide = true)]
    _recursive: bool,
    /// Check for a new cluster, even if there is a context
    #[arg(long)]
    offline: bool,
    /// Pod range of the new cluster
    #[arg(long, value_name = "CIDR", default_value = "10.244.0.0/16", requires = "offline")]
    pod_cidr: Ipv4Network,
    /// Service range of the new cluster
    #[arg(long, value_name = "CIDR", default_value = "10.96.0.0/16", requires = "offline")]
    service_cidr: Ipv4Network,
    /// The mildest result that makes the exit code 1; cannot-run,not-checked allows only steps
    #[arg(long, value_enum, value_name = "RESULT", default_value = "needs-step")]
    #[arg(value_delimiter = ',', action = clap::ArgAction::Set)]
    fail_on: Vec<FailOn>,
    /// List every object of a cause, and do not shorten long lists
    #[arg(long)]
    all: bool,
    /// Output format [default: text]
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum FailOn {
    /// A chart, template or other possible manifest was not checked (alias: skipped)
    #[value(alias = "skipped")]
    NotChecked,
    /// An object needs a step
    NeedsStep,
    /// An object cannot run
    CannotRun,
}

/// Prints the report. Nothing is written to the cluster.
pub(crate) async fn run(global: &Global, args: Args) -> Result<(), CliError> {
    if args.pod_cidr.overlaps(args.service_cidr) {
        return Err(CliError::Usage(format!(
            "--pod-cidr {} overlaps --service-cidr {}",
            args.pod_cidr, args.service_cidr
        )));
    }
    let new_cluster = Target::New { pod_cidr: args.pod_cidr, service_cidr: args.service_cidr };
    let given_namespace = global.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or("default");
    let report = if args.offline || !has_context(global) {
        trellis_check::check(read(&args, given_namespace)?, &new_cluster, &[], given_namespace)
    } else {
        let session = Session::open(global);
        let inputs = read(&args, &session.namespace)?;
        let (cluster, unread) =
            gather(&session).await.inspect_err(|_| eprintln!("To check without a cluster, pass --offline."))?;
        trellis_check::check(inputs, &Target::Cluster(cluster), &unread, &session.namespace)
    };
    match args.output {
        Some(_) => output::print(&output::json_text(&serde_json::to_value(&report).map_err(CliError::local)?))?,
        None => output::print(&output::escaped(&report.text(args.all)))?,
    }
    let Some(verdict) = report.verdict() else {
        return Err(CliError::local("nothing was checked: the input has no object that can be checked in full"));
    };
    let fails_on = |result| args.fail_on.contains(&result);
    let allows_steps = fails_on(FailOn::CannotRun) && !fails_on(FailOn::NeedsStep);
    let worst_allowed = if allows_steps { Verdict::NeedsStep } else { Verdict::Unchanged };
    let is_incomplete = fails_on(FailOn::NotChecked) && report.has_gaps();
    let passed = verdict <= worst_allowed && !is_incomplete;
    if passed { Ok(()) } else { Err(CliError::Exit(1)) }
}

/// A damaged configuration counts as a context, so that its error is reported.
fn has_context(global: &Global) -> bool {
    let is_named = global.context.as_ref().is_some_and(|name| !name.is_empty());
    let path = global.config.clone().unwrap_or_else(Contexts::default_path);
    let has_none = |contexts: Contexts| matches!(contexts.pick(None, &path), Err(ContextError::NoneCurrent { .. }));
    is_named || !Contexts::load(&path).is_ok_and(has_none)
}

fn read(args: &Args, namespace: &str) -> Result<Inputs, CliError> {
    let is_url = |path: &&PathBuf| path.starts_with("http:") || path.starts_with("https:");
    if let Some(url) = args.filename.iter().find(is_url) {
        let hint = format!("curl -fsSL {} | trellis check -f -", url.display());
        return Err(CliError::Usage(format!("URLs are not supported; use: {hint}")));
    }
    let (stdin, paths): (Vec<PathBuf>, Vec<PathBuf>) =
        args.filename.iter().cloned().partition(|path| path.as_os_str() == "-");
    let stdin = if stdin.is_empty() { None } else { Some(read_stdin()?) };
    let kustomization = args.kustomize.as_deref();
    Inputs::read(&Sources {
        paths,
        stdin,
        kustomization,
        fetch_charts: args.fetch_charts,
        values: &args.values,
        namespace,
    })
}

/// Also returns the kinds that the user may not list.
async fn gather(session: &Session) -> Result<(Cluster, Vec<trellis_model::Resource>), CliError> {
    let connection = session.conn()?;
    let served = session.kinds().await?;
    let (mut objects, mut unread) = (Vec::new(), Vec::new());
    for resource in CLUSTER_KINDS {
        let Some(kind) = served.of_manifest(resource.api_version(), resource.name()) else { continue };
        match session.list(kind, &Query::default()).await {
            Err(error) if error.is_forbidden_regardless_of_quota() => unread.push(resource),
            listed => objects.extend(listed?.0),
        }
    }
    if !unread.is_empty() {
        let names: Vec<&str> = unread.iter().map(|kind| kind.plural()).collect();
        eprintln!("Warning: you may not list these in the whole cluster: {}", names.join(", "));
        // If this fails too, the Namespace's workloads are reported as not checked.
        objects.extend(session.get(crate::kinds::Kind::NAMESPACE, "", &session.namespace).await);
    }
    let list = |channel: Chan| async move {
        ClusterSettingsClient::new(channel).list(ListSettingsRequest { stale: false }).await
    };
    let settings = match connection.call(list).await {
        Err(status) if status.code() == tonic::Code::PermissionDenied => None,
        reply => Some(reply?.into_inner().settings.into_iter().map(|one| (one.name, one.value)).collect()),
    };
    let kinds = served.iter().map(|kind| (kind.group().to_owned(), kind.name().to_owned())).collect();
    Ok((Cluster { objects, kinds, settings }, unread))
}
