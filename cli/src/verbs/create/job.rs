//! `create job` and `create cronjob`.

use serde_json::{Value, json};
use trellis_client::{k8s_openapi::api::batch::v1::CronJob, object::Named, object::Parts};

use crate::error::CliError;
use crate::kinds::Kind;
use crate::object::typed;
use crate::session::Session;
use crate::target;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the Job
    name: String,
    /// Container image
    #[arg(long, required_unless_present = "from")]
    image: Option<String>,
    /// Run a CronJob's template now
    #[arg(long, value_name = "cronjob/NAME", conflicts_with_all = ["image", "command"])]
    pub from: Option<String>,
    /// Command to run instead of the image's entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct CronArgs {
    /// Name of the CronJob
    name: String,
    /// Container image
    #[arg(long)]
    image: String,
    /// Schedule in cron format, such as "*/5 * * * *"
    #[arg(long)]
    schedule: String,
    /// Restart policy of the Pods
    #[arg(long, default_value = "OnFailure", value_parser = ["OnFailure", "Never"])]
    restart: String,
    /// Command to run instead of the image's entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

fn job(name: &str, image: &str, command: &[String], restart: &str) -> Value {
    let mut container = json!({"name": name.replace('.', "-"), "image": image});
    if !command.is_empty() {
        container["command"] = json!(command);
    }
    let pod = json!({"containers": [container], "restartPolicy": restart});
    json!({"metadata": {"name": name}, "spec": {"template": {"spec": pod}}})
}

/// The Job for `--image`.
pub(crate) fn object(args: &Args) -> Value {
    job(&args.name, args.image.as_deref().unwrap_or_default(), &args.command, "Never")
}

pub(crate) fn cron_object(args: &CronArgs) -> Value {
    let template = job(&args.name, &args.image, &args.command, &args.restart);
    json!({"metadata": {"name": args.name}, "spec": {"schedule": args.schedule, "jobTemplate": template}})
}

/// The Job for `--from`. The CronJob owns it, so its history limits apply.
pub(crate) async fn from_cron_job(session: &Session, args: &Args) -> Result<Value, CliError> {
    let from = args.from.as_deref().unwrap_or_default();
    let (kind, name) = target::one(session, from, Kind::CRON_JOB).await?;
    if kind != Kind::CRON_JOB {
        return Err(CliError::Usage(format!("--from={from}: expected cronjob/NAME")));
    }
    let object = session.get(kind, &session.namespace, &name).await?;
    let cron: CronJob = typed(&object)?;
    let template = cron.spec().job_template.metadata.clone().unwrap_or_default();
    let owner = json!({"apiVersion": kind.api_version(), "kind": kind.name(), "name": name, "uid": cron.uid(), "controller": true});
    let mut metadata = json!({"name": args.name, "annotations": template.annotations, "ownerReferences": [owner]});
    metadata["annotations"]["cronjob.kubernetes.io/instantiate"] = json!("manual");
    if let Some(labels) = template.labels {
        metadata["labels"] = json!(labels);
    }
    Ok(json!({"metadata": metadata, "spec": object["spec"]["jobTemplate"]["spec"]}))
}
