//! Lifecycle hooks and stop signals. They need only the Pod's shim, so they also work while the machine shuts down.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Probe};

use crate::pod::event::{Event, Note, StopKind};
use crate::probe::run::{self as probe, Action};
use crate::runtime::shim::Shim;

/// Kubernetes has no such limit, and a Pod that hangs in its hook never recovers.
const POST_START_TIMEOUT: Duration = Duration::from_secs(600);
/// A preStop hook that exceeds the grace period continues until its container ends, which is sooner than this.
const PRE_STOP_OVERRUN: Duration = Duration::from_secs(10);
const SIGKILL: i32 = 9;

/// One run of a container.
#[derive(Clone)]
pub(crate) struct Instance {
    pub shim: Shim,
    pub spec: Container,
    /// The runtime's ID.
    pub id: String,
    pub attempt: u32,
    pub pod_ips: Vec<String>,
    pub record_event: Arc<dyn Fn(Note) + Send + Sync>,
}

impl Instance {
    pub(crate) async fn post_start(self) -> Event {
        let hook = self.spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref());
        let ok = match hook {
            Some(hook) => self.run_hook(hook, POST_START_TIMEOUT).await,
            None => true,
        };
        if !ok {
            self.warn("FailedPostStartHook", "PostStartHook failed".to_owned());
        }
        Event::Hooked { container: self.spec.name, attempt: self.attempt, ok }
    }

    /// Returns when the hook has ended, or after `grace`.
    pub(crate) async fn pre_stop(&self, grace: Duration) -> Event {
        let hook = self.spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.clone());
        if let Some(hook) = hook.filter(|_| !grace.is_zero()) {
            let instance = self.clone();
            let task = tokio::spawn(async move {
                if !instance.run_hook(&hook, grace.saturating_add(PRE_STOP_OVERRUN)).await {
                    instance.warn("FailedPreStopHook", "PreStopHook failed".to_owned());
                }
            });
            drop(tokio::time::timeout(grace, task).await);
        }
        Event::PreStopEnded { container: self.spec.name.clone(), attempt: self.attempt }
    }

    /// A SIGKILL that was sent has no event of its own: the container's exit follows.
    pub(crate) async fn stop(self, kind: StopKind, stop_signal: i32) -> Option<Event> {
        let sent = match kind {
            StopKind::Ask { grace } => {
                self.pre_stop(grace).await;
                self.shim.signal(self.id.clone(), stop_signal, false).await
            }
            StopKind::Kill => self.shim.signal(self.id.clone(), SIGKILL, true).await,
        };
        if let Err(error) = &sent {
            tracing::warn!(id = self.id, %error, "cannot signal a container");
        }
        let (container, attempt) = (self.spec.name, self.attempt);
        match (kind, sent) {
            // If the signal failed, SIGKILL still follows at the end of the grace period.
            (StopKind::Ask { .. }, _) => Some(Event::Asked { container, attempt }),
            (StopKind::Kill, Err(error)) => Some(Event::KillFailed { container, attempt, message: error.to_string() }),
            (StopKind::Kill, Ok(())) => None,
        }
    }

    /// Whether the hook succeeded. The cause of a failure may contain secrets, so it goes only to the agent's log.
    async fn run_hook(&self, hook: &LifecycleHandler, timeout: Duration) -> bool {
        if let Some(sleep) = &hook.sleep {
            tokio::time::sleep(crate::pod::plan::seconds(sleep.seconds).min(timeout)).await;
            return true;
        }
        if hook.tcp_socket.is_some() {
            self.warn("NotPortable", "A tcpSocket hook runs here, but always fails on Kubernetes".to_owned());
        }
        let as_probe = Probe {
            exec: hook.exec.clone(),
            http_get: hook.http_get.clone(),
            tcp_socket: hook.tcp_socket.clone(),
            ..Probe::default()
        };
        let result = match probe::action(&as_probe, &self.spec) {
            Ok(mut action) => {
                if let Action::Http(get) = &mut action {
                    get.hook = true;
                }
                probe::attempt(&self.shim, &self.id, &action, &self.pod_ips, timeout).await
            }
            Err(cause) => Err(cause),
        };
        match result.unwrap_or_else(|cause| Err(cause.into())) {
            Ok(None) => true,
            Ok(Some(fallback)) => {
                self.warn("LifecycleHTTPFallback", fallback);
                true
            }
            Err(failure) => {
                tracing::warn!(id = self.id, code = failure.code, output = ?failure.message, "a lifecycle hook failed");
                false
            }
        }
    }

    fn warn(&self, reason: &'static str, message: String) {
        (self.record_event)(Note { warning: true, reason, message, container: Some(self.spec.name.clone()) });
    }
}
