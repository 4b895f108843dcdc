//! `debug`: adds an ephemeral container to a Pod, or creates a changed copy of the Pod.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use serde_json::{Value, json};
use trellis_client::object::Named;
use trellis_client::{Patch, PatchParams};
use trellis_model::patch::Manager;

use super::run::{follow, started, variables};
use super::{exec, pod_of, typed, unless_changed, write};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Session, identity};
use crate::{duration, target};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis debug web-1 -it --image=busybox:1.37                # a shell in the Pod's network
  trellis debug web-1 -it --image=busybox:1.37 --target=web   # that also sees the processes of web
  trellis debug web-1 -it --copy-to=web-debug -c web -- sh    # a copy that runs a shell in place of web";

/// Arguments of `debug`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// POD or TYPE/NAME
    #[arg(value_name = "POD|TYPE/NAME")]
    pod: String,
    /// Image of the debugging container
    #[arg(long, required_unless_present = "copy_to")]
    image: Option<String>,
    /// When to pull the image
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Name of the debugging container; with --copy-to, also an existing container to change
    #[arg(short, long)]
    container: Option<String>,
    /// Container whose processes the debugging container sees
    #[arg(long, value_name = "CONTAINER", conflicts_with = "copy_to")]
    target: Option<String>,
    /// Environment variable (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Privileges of the debugging container
    #[arg(long, value_enum, default_value = "baseline")]
    profile: Profile,
    /// Debug a copy of the Pod with this name, without its labels and probes
    #[arg(long, value_name = "NAME")]
    copy_to: Option<String>,
    /// Run the copy on the Pod's node
    #[arg(long, requires = "copy_to")]
    same_node: bool,
    /// Share one PID namespace in the copy [default: true if a container is added]
    #[arg(long, requires = "copy_to", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    share_processes: Option<bool>,
    /// Pass stdin to the container; implies --attach
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Allocate a terminal; needs -i
    #[arg(short = 't', long, requires = "stdin")]
    tty: bool,
    /// Show the container's output until it exits, and exit with its code
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    attach: Option<bool>,
    /// Print only the container's output
    #[arg(short, long)]
    quiet: bool,
    /// How long to wait for the container to start before attaching
    #[arg(long, value_parser = duration::limit, default_value = "1m", allow_hyphen_values = true)]
    pod_running_timeout: Duration,
    /// Command to run in place of the image's entrypoint
    #[arg(value_name = "COMMAND", last = true)]
    words: Vec<String>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Profile {
    /// Those of an ordinary container
    Baseline,
    /// Adds SYS_PTRACE
    General,
    /// Adds NET_ADMIN and NET_RAW
    Netadmin,
    /// Meets the restricted Pod Security level
    Restricted,
    /// Privileged
    Sysadmin,
}

impl Profile {
    fn security_context(self) -> Option<Value> {
        Some(match self {
            Self::Baseline => return None,
            Self::General => json!({"capabilities": {"add": ["SYS_PTRACE"]}}),
            Self::Netadmin => json!({"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}}),
            Self::Restricted => json!({"runAsNonRoot": true, "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}}),
            Self::Sysadmin => json!({"privileged": true}),
        })
    }
}

/// Starts the debugging container, and attaches to it if asked to.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (kind, name) = target::one(&session, &args.pod, Kind::POD).await?;
    let pod = pod_of(&session, kind, &name).await?;
    let generated = || trellis_model::names::generated_name("debugger-", RandomState::new().hash_one(0));
    let container = args.container.clone().unwrap_or_else(generated);
    let (namespace, name) = (pod.namespace(), pod.name());
    let pods = session.api(Kind::POD, namespace)?;
    let pod = if let Some(copy_name) = &args.copy_to {
        let original = session.get(Kind::POD, namespace, name).await?;
        let copy = copy(&original, copy_name, &container, &args).map_err(CliError::Usage)?;
        session.run_and_warn(pods.create_with(&write::create_params(), &copy)).await?.object
    } else {
        let params = PatchParams::apply(Manager::TRELLIS);
        unless_changed(async || {
            let current = session.get(Kind::POD, namespace, name).await?;
            if let Some(phase @ ("Succeeded" | "Failed")) = current["status"]["phase"].as_str() {
                return Err(CliError::Local(format!("pod {name:?} has finished ({phase}); debug it with --copy-to")));
            }
            let patch = Patch::Merge(addition(&current, &container, &args).map_err(CliError::Usage)?);
            session.run_and_warn(pods.patch_subresource("ephemeralcontainers", name, &params, &patch)).await
        })
        .await?
        .object
    };
    if args.container.is_none() && !args.quiet {
        eprintln!("Defaulting debug container name to {container}.");
    }
    if !args.attach.unwrap_or(args.stdin) {
        return Ok(());
    }
    let pod = started(&session, &typed(&pod)?, &container, args.pod_running_timeout).await?;
    exec::exit_with(follow(&session, &pod, &container, args.stdin, args.tty).await?)
}

/// Applies the flags to a new or an existing container.
fn configure(container: &mut Value, args: &Args) -> Result<(), String> {
    let mut env = container["env"].as_array().cloned().unwrap_or_default();
    env.extend(variables(&args.env)?);
    let mut patch = json!({});
    for (field, value) in [
        ("image", args.image.as_ref().map(|image| json!(image))),
        ("imagePullPolicy", args.image_pull_policy.as_ref().map(|policy| json!(policy))),
        ("targetContainerName", args.target.as_ref().map(|target| json!(target))),
        ("env", (!env.is_empty()).then(|| json!(env))),
        ("command", (!args.words.is_empty()).then(|| json!(args.words))),
        ("args", (!args.words.is_empty()).then_some(Value::Null)),
        ("stdin", args.stdin.then_some(Value::Bool(true))),
        ("tty", args.tty.then_some(Value::Bool(true))),
        ("securityContext", args.profile.security_context()),
    ] {
        if let Some(value) = value {
            patch[field] = value;
        }
    }
    trellis_model::merge::rfc7386(container, &patch);
    Ok(())
}

/// The patch that appends the ephemeral container. It holds the whole list, so it applies only to this version.
fn addition(pod: &Value, name: &str, args: &Args) -> Result<Value, String> {
    let mut added = json!({"name": name});
    configure(&mut added, args)?;
    let mut list = pod["spec"]["ephemeralContainers"].as_array().cloned().unwrap_or_default();
    list.push(added);
    let metadata = json!({"resourceVersion": pod["metadata"]["resourceVersion"]});
    Ok(json!({"metadata": metadata, "spec": {"ephemeralContainers": list}}))
}

/// A copy that no Service or controller selects, and that no probe restarts.
fn copy(pod: &Value, copy_name: &str, name: &str, args: &Args) -> Result<Value, String> {
    let mut spec = pod["spec"].as_object().cloned().unwrap_or_default();
    spec.remove("ephemeralContainers");
    if !args.same_node {
        spec.remove("nodeName");
    }
    let mut containers = pod["spec"]["containers"].as_array().cloned().unwrap_or_default();
    let existing = containers.iter().position(|c| c["name"] == name);
    if existing.is_none() {
        if args.image.is_none() {
            let names = containers.iter().filter_map(|c| c["name"].as_str()).collect::<Vec<_>>().join(", ");
            return Err(format!("--copy-to needs --image, or --container with one of: {names}"));
        }
        containers.push(json!({"name": name}));
    }
    let index = existing.unwrap_or(containers.len() - 1);
    configure(&mut containers[index], args)?;
    let init = spec.get_mut("initContainers").and_then(Value::as_array_mut).into_iter().flatten();
    for container in init.chain(&mut containers).filter_map(Value::as_object_mut) {
        container.retain(|field, _| !matches!(field.as_str(), "livenessProbe" | "readinessProbe" | "startupProbe"));
    }
    spec.insert("containers".to_owned(), containers.into());
    let by_default = existing.is_none() && pod["spec"]["hostPID"] != true;
    if let Some(share) = args.share_processes.or(by_default.then_some(true)) {
        spec.insert("shareProcessNamespace".to_owned(), share.into());
    }
    let metadata = json!({"name": copy_name, "namespace": identity(pod).0});
    Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn args(flags: &str) -> Args {
        Line::try_parse_from(format!("debug web {flags}").split(' ')).unwrap().args
    }

    fn pod() -> Value {
        json!({"metadata": {"name": "web", "namespace": "shop", "resourceVersion": "7", "labels": {"app": "web"}},
            "spec": {"nodeName": "n1", "ephemeralContainers": [{"name": "old"}],
                "containers": [{"name": "app", "image": "a", "args": ["serve"], "livenessProbe": {}}]}})
    }

    #[test]
    fn the_patch_appends_to_the_version_that_was_read() {
        let patch = addition(&pod(), "new", &args("--image=b --target=app -i -- ps ax")).unwrap();
        let added = json!({"name": "new", "image": "b", "targetContainerName": "app", "stdin": true,
            "command": ["ps", "ax"]});
        assert_eq!(patch["spec"]["ephemeralContainers"], json!([{"name": "old"}, added]));
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
    }

    #[test]
    fn a_copy_changes_or_adds_a_container() {
        let changed = copy(&pod(), "c", "app", &args("--copy-to=c -- sh")).unwrap();
        assert_eq!(changed["metadata"], json!({"name": "c", "namespace": "shop"}));
        assert_eq!(changed["spec"], json!({"containers": [{"name": "app", "image": "a", "command": ["sh"]}]}));
        let added = copy(&pod(), "c", "new", &args("--copy-to=c --image=b --same-node")).unwrap();
        assert_eq!(added["spec"]["containers"][1], json!({"name": "new", "image": "b"}));
        assert_eq!(added["spec"]["shareProcessNamespace"], true);
        assert_eq!(added["spec"]["nodeName"], "n1");
        assert!(copy(&pod(), "c", "new", &args("--copy-to=c")).unwrap_err().contains("one of: app"));
    }
}
