//! A node's side of its heartbeat stream, which renews its lease, carries netd's report and confirms fenced Pods.
//!
//! The stream has a connection of its own, which members serve apart from the API. It is also the node's failure
//! detector for members: when it moves to another one, the node's API connection follows.
//!
//! [`pace`] decides when to send and when to give a member up; [`session`] is one stream.

mod pace;
mod session;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot, watch};

use crate::api::{FencedPod, FencedPodState, ReportNetworkRequest};
use crate::client::{Connection, request_id};
use pace::Backoff;
use session::End;

/// Offered besides `h2` by a connection that carries heartbeats.
pub(crate) const ALPN: &[u8] = b"trellis-heartbeat";
/// The most Pods that one heartbeat asks about.
pub const MAX_FENCED_PODS: usize = 1024;
/// The most heartbeats of one stream that may wait for a confirmation.
pub const MAX_CONFIRMATIONS: usize = 8;
/// Before the next member is tried, doubling while none grants the lease.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(320);

/// The latest renewal of the lease.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Renewal {
    /// When the answer arrived.
    pub at: Instant,
    /// How long the lease lasts.
    pub ttl: Duration,
    /// The endpoint of the member that answered.
    pub member: String,
    /// The smallest revision that all live netds have applied.
    pub min_applied_revision: u64,
}

/// How the heartbeats are going.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LeaseStatus {
    /// `None` before the first one.
    pub renewal: Option<Renewal>,
    /// How often a member failed to renew the lease.
    pub failures: u64,
}

/// What the control plane says about a fenced Pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Confirmation {
    /// The result of a linearizable read.
    pub state: FencedPodState,
    /// The read began after this time.
    pub asked: Instant,
}

/// Why there is no [`Confirmation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfirmError {
    /// The stream ended first.
    #[error("the control plane is unreachable")]
    Unreachable,
}

/// When a question is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Urgency {
    /// With the next heartbeat, which is then at most half a second after the last.
    NextHeartbeat,
    /// At once.
    Now,
}

#[derive(Debug)]
struct Question {
    pod: FencedPod,
    urgency: Urgency,
    answer: oneshot::Sender<Result<Confirmation, ConfirmError>>,
}

type PendingReport = Arc<Mutex<Option<ReportNetworkRequest>>>;

/// The handle of a node's heartbeats; cheap to clone.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    questions: mpsc::Sender<Question>,
    report: PendingReport,
    status: watch::Receiver<LeaseStatus>,
}

impl Heartbeat {
    /// Returns the handle, and the endless future that sends the heartbeats. `api` has the agent's certificate and the
    /// list of members, and is kept on the member that takes the heartbeats.
    pub fn new(api: Connection, node: String) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (questions, asked) = mpsc::channel(MAX_FENCED_PODS);
        let (publish, status) = watch::channel(LeaseStatus::default());
        let report = PendingReport::default();
        let first = first_member(&api.endpoints(), &node);
        api.switch_to(&first);
        let driver = Driver { api, instance: request_id(), questions: asked, report: report.clone(), status: publish };
        (Self { questions, report, status }, driver.run(first))
    }

    /// Sends netd's report with the next heartbeat.
    pub fn report(&self, report: ReportNetworkRequest) {
        *self.report.lock().unwrap_or_else(PoisonError::into_inner) = Some(report);
    }

    /// Changes with every renewal and failure.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<LeaseStatus> {
        self.status.clone()
    }

    /// Asks whether a fenced Pod may run. It waits for as long as no member is reachable.
    ///
    /// # Errors
    /// [`ConfirmError`].
    pub async fn confirm(&self, pod: FencedPod, urgency: Urgency) -> Result<Confirmation, ConfirmError> {
        let (answer, answered) = oneshot::channel();
        self.questions.send(Question { pod, urgency, answer }).await.map_err(|_| ConfirmError::Unreachable)?;
        answered.await.unwrap_or(Err(ConfirmError::Unreachable))
    }
}

struct Driver {
    api: Connection,
    instance: String,
    questions: mpsc::Receiver<Question>,
    report: PendingReport,
    status: watch::Sender<LeaseStatus>,
}

impl Driver {
    async fn run(mut self, mut member: String) {
        let mut backoff = Backoff::default();
        let mut pause = RETRY_MIN;
        let mut failing = false;
        loop {
            let started = Instant::now();
            let end = self.session(&member, &mut backoff, &mut failing).await;
            if self.status.borrow().renewal.as_ref().is_some_and(|renewal| renewal.at >= started) {
                pause = RETRY_MIN;
            }
            member = match end {
                End::LocalMemberIsBack(local) => local,
                End::Failed(status) => {
                    self.status.send_modify(|status| status.failures += 1);
                    if !std::mem::replace(&mut failing, true) {
                        tracing::warn!(member, error = status.message(), "cannot renew the node's lease");
                    }
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(RETRY_MAX);
                    next_member(&self.api.endpoints(), &member)
                }
            };
        }
    }
}

fn is_local(endpoint: &str) -> bool {
    endpoint.starts_with("unix://")
}

/// The member on the node's own machine; otherwise one that depends on the name, so that the members share the nodes.
fn first_member(endpoints: &[String], node: &str) -> String {
    let hash = node.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    let local = endpoints.iter().find(|endpoint| is_local(endpoint));
    local.or_else(|| endpoints.get(hash % endpoints.len().max(1))).cloned().unwrap_or_default()
}

/// A local member, unless one is in use. A client on a lab's host has several, and must not alternate between them.
fn better_member(endpoints: Vec<String>, in_use: &str) -> Option<String> {
    endpoints.into_iter().find(|endpoint| is_local(endpoint) && !is_local(in_use))
}

fn next_member(endpoints: &[String], failed: &str) -> String {
    let next = endpoints.iter().position(|endpoint| endpoint == failed).map_or(0, |index| index + 1);
    endpoints.get(next).or(endpoints.first()).cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_a_remote_member_is_left_for_a_local_one() {
        let better = |in_use| better_member(["https://a", "unix:///b", "unix:///c"].map(String::from).to_vec(), in_use);
        assert_eq!(better("https://a").as_deref(), Some("unix:///b"));
        assert_eq!([better("unix:///b"), better("unix:///c")], [None, None]);
    }

    #[test]
    fn nodes_prefer_their_own_member_and_otherwise_share_them() {
        let mut endpoints = ["https://a", "https://b", "https://c"].map(String::from).to_vec();
        let chosen: BTreeSet<_> = (0..3).map(|n| first_member(&endpoints, &format!("n{n}"))).collect();
        assert_eq!(chosen.len(), 3);
        assert_eq!(next_member(&endpoints, "https://a"), "https://b");
        assert_eq!(next_member(&endpoints, "https://c"), "https://a");
        assert_eq!(next_member(&endpoints, "https://removed"), "https://a");
        endpoints.insert(0, "unix:///api.sock".into());
        assert!((0..4).all(|n| first_member(&endpoints, &format!("n{n}")) == "unix:///api.sock"));
    }
}
