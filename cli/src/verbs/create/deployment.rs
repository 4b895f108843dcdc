//! `create deployment`.

use serde_json::{Value, json};

use crate::error::CliError;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the Deployment
    name: String,
    /// Container image (repeatable)
    #[arg(long, required = true, value_delimiter = ',')]
    image: Vec<String>,
    /// Number of Pods
    #[arg(short, long, default_value = "1")]
    replicas: u32,
    /// Port that the container listens on
    #[arg(long)]
    port: Option<u16>,
    /// Command to run instead of the image's entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// As in kubectl, the Pods get the label `app` and each container is named after its image.
pub(crate) fn object(args: &Args) -> Result<Value, CliError> {
    if args.image.len() > 1 && !args.command.is_empty() {
        return Err(CliError::Usage("cannot specify a command with more than one --image".to_owned()));
    }
    let container = |image: &String| {
        let name = image.rsplit('/').next().unwrap_or_default().split([':', '@']).next().unwrap_or_default();
        json!({"name": name.replace(['.', '_'], "-"), "image": image})
    };
    let mut containers: Vec<Value> = args.image.iter().map(container).collect();
    if let Some(first) = containers.first_mut() {
        if !args.command.is_empty() {
            first["command"] = json!(args.command);
        }
        if let Some(port) = args.port {
            first["ports"] = json!([{"containerPort": port}]);
        }
    }
    let labels = json!({"app": args.name});
    Ok(json!({
        "metadata": {"name": args.name, "labels": labels},
        "spec": {
            "replicas": args.replicas,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}},
        },
    }))
}
