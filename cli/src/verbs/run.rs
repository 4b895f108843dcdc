//! `run`: a single Pod, to try something.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Code;
use trellis_client::k8s_openapi::api::core::v1::Pod;
use trellis_client::object::{Named, Parts, text};
use trellis_client::{DeleteParams, Preconditions};
use trellis_model::conditions;
use trellis_proto::api::ExecStart;

use super::expose::label_map;
use super::until::{self, Awaited};
use super::{attach, container, exec, logs, typed, write};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::manifest::Loaded;
use crate::session::{self, Session, identity};
use crate::{duration, yaml};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis run web --image=nginx:1.29 --port=80 --expose
  trellis run -it --rm shell --image=busybox:1.37 -- sh
  trellis run job --image=busybox:1.37 --restart=Never -- echo done
  trellis run web --image=nginx:1.29 --dry-run=client -o yaml";

/// How long a container's exit may take to appear in its Pod's status.
const EXIT_REPORTED_WITHIN: Duration = Duration::from_secs(15);

/// Arguments of `run`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Name of the Pod and of its container
    #[arg(value_name = "NAME")]
    name: String,
    /// Container image
    #[arg(long)]
    image: String,
    /// When to pull the image
    #[arg(long, value_name = "POLICY", value_parser = ["Always", "IfNotPresent", "Never"])]
    image_pull_policy: Option<String>,
    /// Port that the container listens on
    #[arg(long)]
    port: Option<u16>,
    /// Also create a ClusterIP Service for --port
    #[arg(long, requires = "port")]
    expose: bool,
    /// Environment variable (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Labels of the Pod [default: run=NAME]
    #[arg(short, long, value_name = "KEY=VALUE,…")]
    labels: Option<String>,
    /// JSON merge patch to apply to the Pod
    #[arg(long, value_name = "JSON")]
    overrides: Option<String>,
    /// Restart policy of the Pod [default: Always, or Never with --rm]
    #[arg(long, value_parser = ["Always", "OnFailure", "Never"])]
    restart: Option<String>,
    /// Use COMMAND as the entrypoint, not as arguments to the image's entrypoint
    #[arg(long)]
    command: bool,
    /// Run the container in privileged mode
    #[arg(long)]
    privileged: bool,
    /// Pass stdin to the container; implies --attach
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Allocate a terminal; needs -i
    #[arg(short = 't', long, requires = "stdin")]
    tty: bool,
    /// Show the container's output until it exits, and exit with its code
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    attach: Option<bool>,
    /// Keep the container's stdin open after the first attach ends
    #[arg(long, requires = "stdin")]
    leave_stdin_open: bool,
    /// Delete the Pod afterwards; needs -i or --attach
    #[arg(long)]
    rm: bool,
    /// Print only the container's output
    #[arg(short, long)]
    quiet: bool,
    /// How long to wait for the container to start before attaching
    #[arg(long, value_parser = duration::limit, default_value = "1m", allow_hyphen_values = true)]
    pod_running_timeout: Duration,
    #[command(flatten)]
    options: write::Options,
    /// Arguments of the container, or with --command its whole command
    #[arg(value_name = "COMMAND")]
    words: Vec<String>,
}

impl Args {
    fn attaches(&self) -> bool {
        self.attach.unwrap_or(self.stdin)
    }
}

/// Creates the Pod, and attaches to it if asked to.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let pod = pod(&args).map_err(CliError::Usage)?;
    let mut manifests = Vec::new();
    if args.expose {
        let port = json!({"port": args.port, "protocol": "TCP", "targetPort": args.port});
        let spec = json!({"ports": [port], "selector": pod["metadata"]["labels"]});
        manifests.push(args.options.manifest(
            &session,
            Kind::SERVICE,
            json!({"metadata": {"name": args.name}, "spec": spec}),
        ));
    }
    manifests.push(args.options.manifest(&session, Kind::POD, pod));
    let action = write::Action::create("kubectl-run", "created");
    if !args.attaches() {
        return write::all(&session, Loaded { manifests, unusable: Vec::new() }, action, &args.options).await;
    }
    let mut created: Vec<(Kind, Value)> = Vec::new();
    let attached = async {
        for m in &manifests {
            let written = write::one(&session, m, action, &args.options).await?;
            session::warn(&written.warnings);
            created.push((m.kind, written.object));
        }
        let Some((_, pod)) = created.last() else { return Ok(()) };
        let pod: Pod = typed(pod)?;
        let container = pod.spec().containers.first().map_or("", |container| &container.name);
        let pod = started(&session, &pod, container, args.pod_running_timeout).await?;
        exec::exit_with(follow(&session, &pod, container, args.stdin, args.tty).await?)
    };
    let result = tokio::select! {
        result = attached => result,
        // With a terminal, Ctrl-C goes to the container instead.
        _ = tokio::signal::ctrl_c() => Err(CliError::Exit(130)),
    };
    for (kind, object) in created.iter().rev().filter(|_| args.rm) {
        let preconditions = Preconditions::uid(object["metadata"]["uid"].as_str().unwrap_or_default());
        let how = DeleteParams { grace_period_seconds: Some(1), preconditions, ..DeleteParams::default() };
        let (namespace, name) = identity(object);
        let api = session.api(*kind, namespace)?;
        match session.run(api.delete(name, &how)).await {
            Err(e) if !e.is_not_found() => return Err(e),
            _ if args.quiet => {}
            _ => eprintln!("{} {name:?} deleted", kind.qualified_singular()),
        }
    }
    result
}

/// Connects to a container until it exits, and returns its exit code.
pub(super) async fn follow(
    session: &Session,
    pod: &Pod,
    container: &str,
    stdin: bool,
    tty: bool,
) -> Result<i32, CliError> {
    if !stdin {
        // Unlike an attach, the log has the output from the start.
        logs::print(session, pod, container, true).await?;
        return exit_code(session, pod, container, None)
            .await?
            .ok_or_else(|| CliError::local("the container is still running"));
    }
    let start = ExecStart { replay: true, ..attach::start(pod, container.to_owned(), true, tty) };
    match exec::interact(session, start).await {
        // A short command can exit before the attach.
        Err(CliError::Server(refusal)) if refusal.code() == Code::FailedPrecondition => {
            let code = exit_code(session, pod, container, Some(Instant::now() + EXIT_REPORTED_WITHIN)).await?;
            let code = code.ok_or(CliError::Server(refusal))?;
            logs::print(session, pod, container, false).await.map(|()| code)
        }
        result => result,
    }
}

/// Waits until the Pod's status shows that the container has exited. `None` if the deadline comes first.
async fn exit_code(
    session: &Session,
    pod: &Pod,
    container: &str,
    deadline: Option<Instant>,
) -> Result<Option<i32>, CliError> {
    let code = |pod: &Pod| {
        let status = container::status(pod, container)?;
        status.state.iter().chain(&status.last_state).find_map(|state| Some(state.terminated.as_ref()?.exit_code))
    };
    Ok(code(&wait_for(session, pod, deadline, |pod| code(pod).is_some()).await?))
}

/// The Pod as it is when `is_met` holds, or else at the deadline.
async fn wait_for(
    session: &Session,
    pod: &Pod,
    deadline: Option<Instant>,
    is_met: impl Fn(&Pod) -> bool,
) -> Result<Pod, CliError> {
    let (awaited, mut latest) = (Awaited::new(Kind::POD, pod.namespace(), pod.name(), ""), Pod::default());
    let waited = until::until(session, vec![awaited], "", deadline, |a, now| {
        latest = typed(now.ok_or_else(|| a.kind.not_found(&a.name))?)?;
        Ok(is_met(&latest))
    });
    waited.await?;
    Ok(latest)
}

/// A container's `env` from `--env` flags.
pub(super) fn variables(flags: &[String]) -> Result<Vec<Value>, String> {
    let variable = |text: &String| match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok(json!({"name": name, "value": value})),
        _ => Err(format!("--env={text}: expected KEY=VALUE")),
    };
    flags.iter().map(variable).collect()
}

/// The Pod that kubectl would create.
fn pod(args: &Args) -> Result<Value, String> {
    if args.rm && !args.attaches() {
        return Err("--rm needs --stdin or --attach".into());
    }
    if args.attaches() && args.options.dry_run.is_on() {
        return Err("--dry-run cannot be used with --stdin or --attach".into());
    }
    let labels =
        args.labels.as_ref().map_or_else(|| Ok(json!({"run": args.name})), |text| label_map("--labels", text))?;
    let env = variables(&args.env)?;
    let mut container = json!({"name": args.name, "image": args.image});
    for (field, is_set, value) in [
        ("env", !env.is_empty(), json!(env)),
        ("ports", args.port.is_some(), json!([{"containerPort": args.port}])),
        ("imagePullPolicy", args.image_pull_policy.is_some(), json!(args.image_pull_policy)),
        (if args.command { "command" } else { "args" }, !args.words.is_empty(), json!(args.words)),
        ("stdin", args.stdin, json!(true)),
        ("stdinOnce", args.stdin && !args.leave_stdin_open, json!(true)),
        ("tty", args.tty, json!(true)),
        ("securityContext", args.privileged, json!({"privileged": true})),
    ] {
        if is_set {
            container[field] = value;
        }
    }
    // A restart before the deletion would run a one-off command twice, and replace its log.
    let restart = args.restart.as_deref().unwrap_or(if args.rm { "Never" } else { "Always" });
    let spec = json!({"containers": [container], "restartPolicy": restart});
    let mut pod = json!({"metadata": {"name": args.name, "labels": labels}, "spec": spec});
    if let Some(text) = &args.overrides {
        match yaml::parse(text).map_err(|why| format!("--overrides: {why}"))?.as_slice() {
            [patch] if patch.is_object() => trellis_model::merge::rfc7386(&mut pod, patch),
            _ => return Err("--overrides: expected one JSON object".into()),
        }
        if !(pod["metadata"].is_object() && pod["spec"]["containers"][0].is_object()) {
            return Err("--overrides: the Pod must keep its metadata and a container".into());
        }
    }
    Ok(pod)
}

/// Waits until the container has started, and returns the Pod as it is then.
pub(super) async fn started(session: &Session, pod: &Pod, container: &str, timeout: Duration) -> Result<Pod, CliError> {
    let has_run = |pod: &Pod| {
        let mut states =
            container::status(pod, container).into_iter().flat_map(|s| s.state.iter().chain(&s.last_state));
        states.any(|state| state.running.is_some() || state.terminated.is_some())
    };
    let has_failed = |pod: &Pod| text(&pod.status().phase) == "Failed";
    let name = pod.name();
    match wait_for(session, pod, Some(Instant::now() + timeout), |pod| has_run(pod) || has_failed(pod)).await? {
        pod if has_run(&pod) => Ok(pod),
        pod if has_failed(&pod) => {
            Err(CliError::Local(format!("pod {name:?} failed to start; see `trellis describe pod {name}`")))
        }
        pod => Err(CliError::Timeout(format!("waiting for pod {name:?} to run{}", why_not(&pod, container)))),
    }
}

/// `: ErrImagePull: no such image`, as far as it is known.
fn why_not(pod: &Pod, container: &str) -> String {
    let waiting = container::status(pod, container).and_then(|status| status.state.as_ref()?.waiting.as_ref());
    let scheduled = conditions::find(pod.status().conditions.as_ref(), "PodScheduled").filter(|c| c.status == "False");
    let told = waiting.map(|state| [&state.reason, &state.message]).or(scheduled.map(|c| [&c.reason, &c.message]));
    told.into_iter().flatten().flatten().map(|text| format!(": {text}")).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct P {
        #[command(flatten)]
        a: Args,
    }

    fn made(typed: &str) -> Result<Value, String> {
        let args = P::try_parse_from(["x"].into_iter().chain(typed.split(' '))).map_err(|e| e.to_string())?.a;
        pod(&args)
    }

    #[test]
    fn a_pod_that_is_removed_afterwards_does_not_restart() {
        let policy = |line: &str| made(line).unwrap()["spec"]["restartPolicy"].take();
        assert_eq!(policy("a --image=x -i"), "Always");
        assert_eq!(policy("a --image=x -i --rm"), "Never");
        assert_eq!(policy("a --image=x -i --rm --restart=OnFailure"), "OnFailure");
    }

    #[test]
    fn a_pod_of_one_container() {
        let web = made("web --image=nginx --port=80 --env=A=b=c --restart=Never -- -g x").unwrap();
        let container = json!({"name": "web", "image": "nginx", "env": [{"name": "A", "value": "b=c"}],
            "ports": [{"containerPort": 80}], "args": ["-g", "x"]});
        assert_eq!(web["metadata"], json!({"name": "web", "labels": {"run": "web"}}));
        assert_eq!(web["spec"], json!({"containers": [container], "restartPolicy": "Never"}));
        let entry = made("web --image=x --command --labels=a=b,c= -- sh -c y").unwrap();
        assert_eq!(entry["spec"]["containers"][0]["command"], json!(["sh", "-c", "y"]));
        assert_eq!(entry["metadata"]["labels"], json!({"a": "b", "c": ""}));
        let privileged = made("s --image=x --privileged").unwrap();
        assert_eq!(privileged["spec"]["containers"][0]["securityContext"], json!({"privileged": true}));
        let shell = made("s --image=x -it --rm -- sh").unwrap();
        let container =
            json!({"name": "s", "image": "x", "args": ["sh"], "stdin": true, "stdinOnce": true, "tty": true});
        assert_eq!(shell["spec"]["containers"][0], container);
        assert_eq!(made(r#"s --image=x --overrides={"spec":{"nodeName":"n1"}}"#).unwrap()["spec"]["nodeName"], "n1");
        for (typed, why) in [
            ("s --image=x -i --dry-run", "--dry-run cannot"),
            ("s --image=x --expose", "--port"),
            ("s --image=x --rm -- sh", "--stdin"),
            ("s --image=x --env=A", "--env=A: expected KEY=VALUE"),
            ("s", "--image"),
        ] {
            let told = made(typed).unwrap_err();
            assert!(told.contains(why), "{typed}: {told}");
        }
    }

    #[test]
    fn why_it_does_not_run_is_told() {
        let pulls = json!({"status": {"containerStatuses": [{"name": "a", "state": {"waiting": {"reason": "ErrImagePull", "message": "no"}}}]}});
        let full =
            json!({"status": {"conditions": [{"type": "PodScheduled", "status": "False", "message": "0/1 nodes"}]}});
        assert_eq!(why_not(&typed(&pulls).unwrap(), "a"), ": ErrImagePull: no");
        assert_eq!(why_not(&typed(&full).unwrap(), "a"), ": 0/1 nodes");
        assert_eq!(why_not(&typed(&json!({})).unwrap(), "a"), "");
    }
}
