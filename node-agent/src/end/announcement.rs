//! Tells the cluster about a shutdown. Every wait has a limit, and the Pods are stopped whatever comes of it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{ContainerState, ContainerStateWaiting, Node, Pod, PodCondition, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio::time::{Instant, sleep, timeout};
use trellis_client::{PostParams, node::objects};
use trellis_model::evacuation::{Evacuation, STOPPED_BY_SHUTDOWN, must_withdraw_stop};
use trellis_model::{conditions, node_loss};
use trellis_pod_machine::status::time;
use trellis_proto::api::{FencedPod, FencedPodState};
use trellis_proto::client::Connection;
use trellis_proto::heartbeat::{Heartbeat, LeaseStatus, Urgency};
use trellis_proto::patience::stretched;

use crate::api::{self, ApiError};
use crate::pod::stop_report;
use crate::runtime::shim::Shim;
use crate::state::persist::PodDir;

/// Outlasts a leader election.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait for the replacement of a workload's last ready replica.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// For connections that are on their way, and for proxies that read endpoints and do not report their progress.
const SETTLING_TIME: Duration = Duration::from_secs(1);

/// A shutdown that the control plane knows of. The node holds its lease for as long as the runtime runs.
#[derive(Clone)]
pub(super) struct Announcement {
    conn: Connection,
    node: String,
    heartbeat: Heartbeat,
}

impl Announcement {
    pub(super) async fn make(config_dir: &Path, run_dir: &Path) -> anyhow::Result<Self> {
        let (conn, node) = api::connect(config_dir)?;
        let heartbeat = api::lease::start(conn.clone(), node.clone(), run_dir).await?;
        // This also moves the connection to a member that answers.
        drop(call(heartbeat.status().wait_for(|status| status.renewal.is_some())).await?);
        let message = "the node is shutting down, and waits for its Pods' replacements";
        call(api::node::request_evacuation(&conn, &node, Evacuation::ShutdownPending, message)).await?;
        Ok(Self { conn, node, heartbeat })
    }

    /// Extends a fenced Pod's deadline as the daemon does, so that it is not killed while it drains and stops.
    pub(super) async fn keep_confirming(self, pod: ObjectMeta, shim: Shim) {
        let Some(after) = node_loss::fence_after(&pod) else { return };
        let (Some(namespace), Some(name), Some(uid)) = (pod.namespace, pod.name, pod.uid) else { return };
        let pod = FencedPod { namespace, name, uid };
        loop {
            if let Ok(answer) = self.heartbeat.confirm(pod.clone(), Urgency::NextHeartbeat).await
                && answer.state == FencedPodState::Confirmed
                && shim.set_stop_deadline(answer.asked + after).await.is_err_and(|error| error.is_gone())
            {
                return;
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Returns when new connections go to the Pods of other nodes.
    pub(super) async fn drain(&self, grace: Duration) {
        if let Err(error) = self.wait_for_other_nodes(grace).await {
            tracing::warn!("the Pods may still get new connections: {error:#}");
        }
        sleep(SETTLING_TIME).await;
    }

    async fn wait_for_other_nodes(&self, grace: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + grace.min(stretched(REPLACEMENT_TIMEOUT));
        let nodes = objects::<Node>(&self.conn, "");
        let revision: u64 = loop {
            let node = call(nodes.get(&self.node)).await?;
            if Evacuation::of(&node) != Some(Evacuation::ShutdownPending) {
                break node.metadata.resource_version.unwrap_or_default().parse()?;
            }
            anyhow::ensure!(Instant::now() < deadline, "their replacements are not ready");
            sleep(POLL_PERIOD).await;
        };
        let is_applied = |status: &LeaseStatus| {
            let applied = status.renewal.as_ref().map(|renewal| renewal.min_applied_revision);
            applied.is_none_or(|applied| applied >= revision)
        };
        let mut status = self.heartbeat.status();
        drop(timeout(stretched(CALL_TIMEOUT), status.wait_for(is_applied)).await.context("a node's netd is behind")?);
        Ok(())
    }

    /// Frees a replacement that must not run beside the Pod, and leaves no stale readiness for the next boot.
    pub(super) async fn report_stopped(&self, pod: &ObjectMeta, dir: PodDir) {
        let (Some(namespace), Some(name)) = (&pod.namespace, &pod.name) else { return };
        let pods = objects::<Pod>(&self.conn, namespace);
        let report = async {
            if must_withdraw_stop(pod) {
                let dir = dir.clone();
                tokio::task::spawn_blocking(move || stop_report::record(&dir)).await??;
            }
            let mut is_saved_as_held = false;
            loop {
                let mut current = match pods.get(name).await {
                    Ok(current) if current.metadata.uid == pod.uid => current,
                    Ok(_) | Err(ApiError::NotFound(_)) => return Ok(()),
                    Err(error) => return Err(error.into()),
                };
                // A Pod that is handed over or deleted must know it before another starts: the node may boot offline.
                let is_deleted = current.metadata.deletion_timestamp.is_some();
                let is_held = is_deleted || node_loss::start_allowed(&current) == Some(false);
                if is_held != is_saved_as_held {
                    let (dir, object) = (dir.clone(), current.clone());
                    tokio::task::spawn_blocking(move || dir.save_object(&object)).await??;
                    is_saved_as_held = is_held;
                }
                set_stopped(current.status.get_or_insert_default());
                match pods.replace_status(name, &PostParams::default(), &current).await {
                    Err(ApiError::Conflict(_)) => {}
                    done => return anyhow::Ok(done.map(drop)?),
                }
            }
        };
        if let Err(error) = call(report).await {
            tracing::warn!(namespace, name, "cannot report that the Pod has stopped: {error:#}");
        }
    }

    /// Takes CSI volumes, by their unique names, out of the Node's `volumesInUse`.
    pub(super) async fn report_unmounted(&self, volumes: &BTreeSet<String>) {
        let nodes = objects::<Node>(&self.conn, "");
        let report = async {
            loop {
                let mut node = nodes.get(&self.node).await?;
                let listed = &mut node.status.get_or_insert_default().volumes_in_use;
                listed.iter_mut().for_each(|names| names.retain(|name| !volumes.contains(name)));
                listed.take_if(|names| names.is_empty());
                match nodes.replace_status(&self.node, &PostParams::default(), &node).await {
                    Err(ApiError::Conflict(_)) => {}
                    done => return done.map(drop),
                }
            }
        };
        if let Err(error) = call(report).await {
            tracing::warn!("cannot report that the CSI volumes are unmounted: {error:#}");
        }
    }
}

async fn call<T, E: Into<anyhow::Error>>(request: impl Future<Output = Result<T, E>>) -> anyhow::Result<T> {
    timeout(stretched(CALL_TIMEOUT), request).await.context("the control plane is unreachable")?.map_err(Into::into)
}

/// The next agent reports the exit codes and the phase.
fn set_stopped(status: &mut PodStatus) {
    let reason = Some(STOPPED_BY_SHUTDOWN.to_owned());
    for container in status.init_container_statuses.iter_mut().chain(&mut status.container_statuses).flatten() {
        if container.state.as_ref().is_none_or(|state| state.terminated.is_none()) {
            let waiting = Some(ContainerStateWaiting { reason: reason.clone(), message: None });
            container.state = Some(ContainerState { waiting, ..ContainerState::default() });
            container.ready = false;
            container.started = Some(false);
        }
    }
    for type_ in ["Ready", "ContainersReady"] {
        let unready =
            PodCondition { type_: type_.into(), status: "False".into(), reason: reason.clone(), ..Default::default() };
        conditions::set(&mut status.conditions, unready, time(jiff::Timestamp::now()));
    }
}
