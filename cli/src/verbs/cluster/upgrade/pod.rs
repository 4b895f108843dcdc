//! The privileged Pods that install and confirm a release on a node. They stay until it is confirmed.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::mpsc;
use trellis_client::DeleteParams;
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_proto::api::LogsRequest;
use trellis_proto::patience::stretched;

use super::plan::Version;
use super::release::{NODE_ROOT, Release, SCRIPT_PATH};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Query, Session};
use crate::verbs::logs;
use crate::verbs::write::create_params;

const NAMESPACE: &str = "kube-system";
const LABEL: &str = "trellis.dev/upgrade";
const POLL_PERIOD: Duration = Duration::from_secs(1);
const LOG_TIMEOUT: Duration = Duration::from_secs(10);
const LOG_LINES: u32 = 30;

#[derive(Debug, Clone, Copy)]
pub(super) enum Task {
    /// The node rolls itself back unless the release is confirmed within this time.
    Install(Duration),
    Confirm,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum PodError {
    #[error("cannot create its Pod: {0}")]
    Refused(CliError),
    #[error("Pod {NAMESPACE}/{name} failed:\n{output}")]
    Failed { name: String, output: String },
    #[error("Pod {NAMESPACE}/{0} was deleted")]
    Deleted(String),
    #[error("Pod {NAMESPACE}/{name} did not finish in time: {state}")]
    TimedOut { name: String, state: String },
}

fn manifest(name: &str, node: &str, release: &Release, task: Task) -> Value {
    let arguments = match task {
        Task::Install(within) => vec!["install".to_owned(), release.sha256.clone(), within.as_secs().to_string()],
        Task::Confirm => vec!["confirm".to_owned(), release.version.to_string()],
    };
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": {LABEL: release.version.to_string()}},
        "spec": {
            "nodeName": node, "restartPolicy": "Never", "hostPID": true,
            // The confirmation runs only if the new agent, shim and netd can start a Pod together.
            "hostNetwork": matches!(task, Task::Install(_)),
            "dnsPolicy": "Default", "automountServiceAccountToken": false, "enableServiceLinks": false,
            "priorityClassName": "system-node-critical", "tolerations": [{"operator": "Exists"}],
            "containers": [{
                "name": "upgrade", "image": release.image_name(), "imagePullPolicy": "Never",
                "command": ["/bin/sh", SCRIPT_PATH], "args": arguments,
                "securityContext": {"privileged": true, "runAsUser": 0},
                "volumeMounts": [{"name": "node", "mountPath": NODE_ROOT, "mountPropagation": "HostToContainer"}],
            }],
            "volumes": [{"name": "node", "hostPath": {"path": "/", "type": "Directory"}}],
        },
    })
}

/// Runs the task to its end. The control plane may be unreachable in between.
pub(super) async fn run(
    session: &Session,
    node: &str,
    release: &Release,
    task: Task,
    deadline: Instant,
) -> Result<(), PodError> {
    let verb = if matches!(task, Task::Confirm) { "confirm" } else { "install" };
    let name = format!("trellis-upgrade-{verb}-{:08x}", rand::random::<u32>());
    let manifest = manifest(&name, node, release, task);
    let pods = session.api(Kind::POD, NAMESPACE).map_err(PodError::Refused)?;
    session.run(pods.create_with(&create_params(), &manifest)).await.map_err(PodError::Refused)?;
    let (mut state, mut is_pending) = (String::new(), true);
    while Instant::now() < deadline {
        tokio::time::sleep(POLL_PERIOD).await;
        let pod = match session.get_typed::<Pod>(NAMESPACE, &name).await {
            Ok(pod) => pod,
            Err(error) if error.is_not_found() => return Err(PodError::Deleted(name)),
            Err(error) => {
                state = error.to_string();
                continue;
            }
        };
        state = describe(&pod);
        match pod.status.and_then(|status| status.phase).as_deref() {
            Some("Succeeded") => return Ok(()),
            Some("Failed") => {
                let output = last_lines(session, &name).await.unwrap_or(state);
                return Err(PodError::Failed { name, output });
            }
            phase => is_pending = phase != Some("Running"),
        }
    }
    if is_pending && matches!(task, Task::Install(_)) {
        // It must not begin when nobody watches. If it does, the timer undoes it.
        drop(session.run(pods.delete(&name, &DeleteParams::default())).await);
    }
    Err(PodError::TimedOut { name, state })
}

fn describe(pod: &Pod) -> String {
    let status = pod.status.clone().unwrap_or_default();
    let container = status.container_statuses.into_iter().flatten().find_map(|status| status.state).unwrap_or_default();
    let waiting = container.waiting.and_then(|state| state.message.or(state.reason));
    let terminated = container.terminated.and_then(|state| state.message.or(state.reason));
    status.message.or(waiting).or(terminated).or(status.phase).unwrap_or_default()
}

async fn last_lines(session: &Session, pod: &str) -> Option<String> {
    let (namespace, pod) = (NAMESPACE.to_owned(), pod.to_owned());
    let request = LogsRequest { namespace, pod, tail_lines: Some(LOG_LINES), ..LogsRequest::default() };
    let (sender, mut chunks) = mpsc::channel(1);
    let collect = async {
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.recv().await {
            bytes.extend(chunk);
        }
        bytes
    };
    let (_, bytes) =
        tokio::join!(tokio::time::timeout(stretched(LOG_TIMEOUT), logs::send(session, request, sender)), collect);
    let lines: Vec<String> = String::from_utf8_lossy(&bytes).lines().map(|line| format!("    {line}")).collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// A Pod of this or an earlier run.
pub(super) struct Existing {
    pub name: String,
    pub node: String,
    pub version: Option<Version>,
}

pub(super) async fn list(session: &Session) -> Result<Vec<Existing>, CliError> {
    let query = Query { namespace: Some(NAMESPACE.to_owned()), labels: LABEL.to_owned(), ..Query::default() };
    let pods: Vec<Pod> = session.list_typed(&query).await?;
    let present = pods.into_iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
    let existing = |pod: Pod| {
        let version = Version::parse(pod.metadata.labels?.get(LABEL)?);
        Some(Existing { name: pod.metadata.name?, node: pod.spec?.node_name?, version })
    };
    Ok(present.filter_map(existing).collect())
}

pub(super) async fn delete_all(session: &Session, node: &str) -> Result<(), CliError> {
    for pod in list(session).await?.iter().filter(|pod| pod.node == node) {
        let api = session.api(Kind::POD, NAMESPACE)?;
        match session.run(api.delete(&pod.name, &DeleteParams::default())).await {
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
