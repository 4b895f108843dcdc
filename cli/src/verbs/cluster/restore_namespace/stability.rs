//! Decides whether the restored Pods stay ready. A container without a probe is ready from its start until it crashes.
//!
//! Times are the client's own, because the nodes' clocks may differ from it.

use std::collections::BTreeMap;
use std::time::Duration;

use trellis_client::object::{Named, Parts, items};
use trellis_model::conditions;
use trellis_model::k8s_openapi::api::apps::v1::ReplicaSet;
use trellis_model::k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use trellis_model::resources::is_finished;
use trellis_proto::api::namespace_problem::Cause;
use trellis_proto::api::{ExpectedObject, NamespaceProblem};

const STABLE_AFTER: Duration = Duration::from_secs(10);
/// A container that has crashed must also outlast its previous run, up to this length.
const MAX_PREVIOUS_RUN: Duration = Duration::from_secs(30);

#[derive(Debug, PartialEq)]
pub(super) enum Verdict {
    Stable,
    /// Enough Pods are ready, but not for long enough. This ends by itself, so no timeout applies.
    Undecided,
    Down(Vec<NamespaceProblem>),
}

/// From best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Stable,
    Ready,
    /// It is not ready, or has started since the previous observation.
    Interrupted,
}

/// A Pod's UID, and how often its containers have restarted.
type Run = (Option<String>, i64);

#[derive(Default)]
pub(super) struct Observer {
    /// `None` before the first observation.
    ready_since: Option<BTreeMap<Run, Duration>>,
}

impl Observer {
    pub(crate) fn reset(&mut self) {
        self.ready_since = None;
    }

    /// Whether enough Pods exist and have nodes is for the control plane to verify.
    pub(crate) fn observe(
        &mut self,
        expected: &[ExpectedObject],
        pods: &[Pod],
        sets: &[ReplicaSet],
        now: Duration,
    ) -> Verdict {
        let previous = self.ready_since.take();
        let ready_since = self.ready_since.insert(BTreeMap::new());
        let mut workloads: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for pod in pods.iter().filter(|pod| is_active(pod)) {
            let run = (pod.metadata.uid.clone(), containers(pod).map(|status| i64::from(status.restart_count)).sum());
            let since = previous.as_ref().map_or(Some(now), |all| all.get(&run).copied());
            let is_ready = conditions::is_true(pod.status.as_ref().and_then(|all| all.conditions.as_ref()), "Ready");
            let health = match since.filter(|_| is_ready) {
                Some(since) if now >= since + STABLE_AFTER + previous_run(pod) => Health::Stable,
                Some(_) => Health::Ready,
                None => Health::Interrupted,
            };
            if is_ready {
                ready_since.insert(run, since.unwrap_or(now));
            }
            workloads.entry(workload_of(pod, sets)).or_default().push((health, pod));
        }

        let (mut verdict, mut problems) = (Verdict::Stable, Vec::new());
        for ExpectedObject { kind, name, ready_pods, .. } in expected {
            let mut pods = workloads.remove(&(kind.as_str(), name.as_str())).unwrap_or_default();
            pods.sort_by_key(|(health, _)| *health);
            pods.truncate(*ready_pods as usize);
            match pods.last() {
                Some((Health::Interrupted, pod)) => problems.push(NamespaceProblem {
                    cause: Cause::Starting.into(),
                    kind: kind.clone(),
                    name: name.clone(),
                    message: describe(pod),
                }),
                Some((Health::Ready, _)) => verdict = Verdict::Undecided,
                Some((Health::Stable, _)) | None => {}
            }
        }
        if problems.is_empty() { verdict } else { Verdict::Down(problems) }
    }
}

fn is_active(pod: &Pod) -> bool {
    pod.spec().node_name.is_some() && !pod.is_deleted() && !is_finished(pod)
}

fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    items(&pod.status().container_statuses).chain(items(&pod.status().init_container_statuses))
}

fn previous_run(pod: &Pod) -> Duration {
    let lengths = containers(pod).filter_map(|status| {
        let exit = status.last_state.as_ref()?.terminated.as_ref()?;
        Duration::try_from(exit.finished_at.as_ref()?.0.duration_since(exit.started_at.as_ref()?.0)).ok()
    });
    lengths.max().unwrap_or_default().min(MAX_PREVIOUS_RUN)
}

/// The kind and name of the Pod's [`ExpectedObject`].
fn workload_of<'a>(pod: &'a Pod, sets: &'a [ReplicaSet]) -> (&'a str, &'a str) {
    let Some(owner) = pod.controller() else { return ("Pod", pod.name()) };
    let set = sets.iter().find(|set| set.metadata.uid.as_ref() == Some(&owner.uid));
    let top = set.and_then(Named::controller).unwrap_or(owner);
    (&top.kind, &top.name)
}

fn describe(pod: &Pod) -> String {
    let exit = containers(pod).find_map(|status| {
        let code = status.last_state.as_ref()?.terminated.as_ref()?.exit_code;
        Some(format!("; its container {} exited with code {code}", status.name))
    });
    format!("has the Pod {}, which does not stay ready{}", pod.name(), exit.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};
    use trellis_model::Typed;

    use super::*;

    fn owned<T: Typed>(name: &str, (kind, owner): (&str, &str), mut object: Value) -> T {
        let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": owner, "controller": true});
        object["metadata"] = json!({"name": name, "uid": name, "ownerReferences": [owner]});
        T::from_json(object.to_string().as_bytes()).unwrap()
    }

    /// A ready Pod, whose earlier runs took 4 s.
    fn pod(name: &str, restarts: i32) -> Pod {
        let exit = json!({"exitCode": 3, "startedAt": "2020-01-01T00:00:00Z", "finishedAt": "2020-01-01T00:00:04Z"});
        let last = if restarts > 0 { json!({"terminated": exit}) } else { json!({}) };
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "c", "restartCount": restarts, "lastState": last}]});
        owned(name, ("ReplicaSet", "web-1"), json!({"spec": {"nodeName": "n1", "containers": []}, "status": status}))
    }

    /// Observes a Deployment that had `ready_pods` in the backup.
    fn observer(ready_pods: u32) -> impl FnMut(u64, &[Pod]) -> Verdict {
        let expected = [ExpectedObject { kind: "Deployment".into(), name: "web".into(), pods: 2, ready_pods }];
        let (sets, mut observer) = ([owned("web-1", ("Deployment", "web"), json!({}))], Observer::default());
        move |second, pods| observer.observe(&expected, pods, &sets, Duration::from_secs(second))
    }

    #[test]
    fn a_pod_is_stable_after_ten_seconds() {
        let mut at = observer(1);
        let verdicts = [5, 14, 15].map(|second| at(second, &[pod("a", 0)]));
        assert_eq!(verdicts, [Verdict::Undecided, Verdict::Undecided, Verdict::Stable]);
    }

    #[test]
    fn a_restart_between_two_observations_starts_a_longer_wait() {
        let mut at = observer(1);
        at(0, &[pod("a", 0)]);
        let Verdict::Down(problems) = at(10, &[pod("a", 1)]) else { panic!("the restart was missed") };
        assert_eq!(problems[0].message, "has the Pod a, which does not stay ready; its container c exited with code 3");
        assert_eq!([23, 24].map(|second| at(second, &[pod("a", 1)])), [Verdict::Undecided, Verdict::Stable]);
    }

    #[test]
    fn a_replaced_or_unready_pod_is_not_stable() {
        for later in [pod("b", 0), Pod { status: None, ..pod("a", 0) }] {
            let mut at = observer(1);
            at(0, &[pod("a", 0)]);
            assert!(matches!(at(10, &[later]), Verdict::Down(_)));
        }
    }

    #[test]
    fn pods_that_were_not_ready_in_the_backup_may_crash() {
        assert_eq!(observer(0)(0, &[pod("a", 1)]), Verdict::Stable);
        for (ready_pods, is_stable) in [(1, true), (2, false)] {
            let mut at = observer(ready_pods);
            at(0, &[pod("a", 0), pod("b", 0)]);
            assert_eq!(at(10, &[pod("a", 1), pod("b", 0)]) == Verdict::Stable, is_stable);
        }
    }
}
