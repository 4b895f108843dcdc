//! `create`: new objects from manifests or from flags.
//!
//! To add `create KIND`, write a file with its flags, and add a variant to [`Generator`] and an example.

pub(super) mod config_map;
mod deployment;
mod ingress;
mod job;
mod quota;
mod rbac;
mod role;
mod scheduling;
mod secret;
mod service;
#[cfg(test)]
mod tests;

use serde_json::{Value, json};

use super::{DryRun, write};
use crate::error::CliError;
use crate::kinds::{Kind, Kinds, builtin};
use crate::manifest::{self, Loaded, Source};
use crate::session::Session;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis create -f web.yaml
  trellis create clusterrole node-reader --verb=get,list --resource=nodes
  trellis create clusterrolebinding operators --clusterrole=cluster-admin --group=operators
  trellis create configmap settings --from-literal=colour=green --from-file=app.toml
  trellis create cronjob report --image=busybox --schedule=@daily -- date
  trellis create deployment web --image=nginx:1.29 --replicas=3 --port=80
  trellis create ingress shop --rule=shop.example.com/*=web:80,tls=shop-cert
  trellis create job hello --image=busybox -- echo hello
  trellis create job report-now --from=cronjob/report
  trellis create namespace staging
  trellis create poddisruptionbudget web --selector=app=web --min-available=2
  trellis create priorityclass high --value=1000
  trellis create quota team --hard=pods=20,requests.cpu=4
  trellis create role pod-reader --verb=get,list,watch --resource=pods,pods/log
  trellis create rolebinding jane --clusterrole=edit --user=jane
  trellis create secret generic password --from-literal=pw=correct-horse
  trellis create secret docker-registry registry --from-file=$HOME/.docker/config.json
  trellis create secret tls site --cert=site.crt --key=site.key
  trellis create service clusterip web --tcp=80:8080
  trellis create service nodeport web --tcp=80:8080 --node-port=30080
  trellis create service externalname db --external-name=db.example.com
  trellis create serviceaccount builder
  trellis create token builder --duration=2h";

/// Arguments of `create`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    options: write::Options,
    #[command(subcommand)]
    generator: Option<Generator>,
}

// Subcommands are named after their kind in lower case; the kind's other names work too.
#[derive(clap::Subcommand, Debug)]
#[command(rename_all = "lower")]
enum Generator {
    /// Create a ConfigMap from files or literal values
    ConfigMap(config_map::Args),
    /// Create a CronJob
    CronJob(job::CronArgs),
    /// Create a Deployment
    Deployment(deployment::Args),
    /// Create an Ingress
    #[command(alias = "ing")]
    Ingress(ingress::Args),
    /// Create a Job from an image or a CronJob
    Job(job::Args),
    /// Create a Namespace
    Namespace {
        /// Name of the Namespace
        name: String,
    },
    /// Create a generic, docker-registry or tls Secret
    Secret(secret::Args),
    /// Create a Service that selects the label app=NAME
    Service(service::Args),
    /// Create a PodDisruptionBudget
    #[command(name = "poddisruptionbudget", alias = "pdb")]
    PodDisruptionBudget(scheduling::BudgetArgs),
    /// Create a PriorityClass
    #[command(name = "priorityclass", alias = "pc")]
    PriorityClass(scheduling::PriorityArgs),
    /// Create a ResourceQuota
    #[command(alias = "resourcequota")]
    Quota(quota::Args),
    /// Create a ServiceAccount
    ServiceAccount {
        /// Name of the ServiceAccount
        name: String,
    },
    /// Create a Role
    Role(role::Args),
    /// Create a ClusterRole
    ClusterRole(role::Args),
    /// Create a RoleBinding, which grants a role in one namespace
    RoleBinding(rbac::BindingArgs),
    /// Create a ClusterRoleBinding, which grants a ClusterRole everywhere
    ClusterRoleBinding(rbac::BindingArgs),
    /// Print a new token of a ServiceAccount
    Token(rbac::TokenArgs),
    #[command(external_subcommand)]
    Other(Vec<String>),
}

impl Generator {
    /// The object, without its type and namespace.
    fn object(&self, kinds: &Kinds) -> Result<(Kind, Value), CliError> {
        let bare = |name: &str| json!({"metadata": {"name": name}});
        Ok(match self {
            Generator::ConfigMap(args) => (Kind::CONFIG_MAP, config_map::object(args)?),
            Generator::CronJob(args) => (Kind::CRON_JOB, job::cron_object(args)),
            Generator::Deployment(args) => (Kind::DEPLOYMENT, deployment::object(args)?),
            Generator::Ingress(args) => (Kind::INGRESS, ingress::object(args)?),
            Generator::Job(args) => (Kind::JOB, job::object(args)),
            Generator::Namespace { name } => (Kind::NAMESPACE, bare(name)),
            Generator::Secret(args) => (Kind::SECRET, secret::object(args)?),
            Generator::Service(args) => (Kind::SERVICE, service::object(args)?),
            Generator::PodDisruptionBudget(args) => (Kind::POD_DISRUPTION_BUDGET, scheduling::budget(args)?),
            Generator::PriorityClass(args) => (Kind::PRIORITY_CLASS, scheduling::priority_class(args)),
            Generator::Quota(args) => (Kind::RESOURCE_QUOTA, quota::object(args)?),
            Generator::ServiceAccount { name } => (Kind::SERVICE_ACCOUNT, bare(name)),
            Generator::Role(args) => (Kind::ROLE, role::object(args, kinds)?),
            Generator::ClusterRole(args) => (Kind::CLUSTER_ROLE, role::object(args, kinds)?),
            Generator::RoleBinding(args) => (Kind::ROLE_BINDING, rbac::binding(args)?),
            Generator::ClusterRoleBinding(args) => (Kind::CLUSTER_ROLE_BINDING, rbac::binding(args)?),
            Generator::Token(_) => return Err(CliError::Usage("--dry-run cannot be used with a token".into())),
            Generator::Other(words) => {
                let word = words.first().map_or("", String::as_str);
                return Err(CliError::Usage(format!(
                    "cannot create {word:?} from flags; use `trellis create -f FILE`"
                )));
            }
        })
    }
}

/// Creates every object.
pub(crate) async fn run(mut session: Session, args: Args) -> Result<(), CliError> {
    let kinds = match &args.generator {
        Some(Generator::Role(role) | Generator::ClusterRole(role)) if role.needs_more_than(builtin::all()) => {
            session.kinds().await?.clone()
        }
        _ => builtin::all().clone(),
    };
    if args.options.dry_run == DryRun::Client {
        session.skip_discovery();
    }
    let loaded = match &args.generator {
        None => manifest::load("create", &args.source, &session, args.options.validate).await?,
        Some(_) if !args.source.is_empty() => {
            return Err(CliError::Usage("-f and -k cannot be used with a type".into()));
        }
        Some(Generator::Token(token)) if args.options.dry_run == DryRun::None => {
            return rbac::token(&session, token, args.options.output.as_ref()).await;
        }
        Some(generator) => {
            let (kind, object) = match generator {
                Generator::Job(args) if args.from.is_some() => (Kind::JOB, job::from_cron_job(&session, args).await?),
                _ => generator.object(&kinds)?,
            };
            Loaded { manifests: vec![args.options.manifest(&session, kind, object)], unusable: Vec::new() }
        }
    };
    write::all(&session, loaded, write::Action::CREATE, &args.options).await
}
