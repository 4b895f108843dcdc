//! What a failed Pod means for its Job, and when the Job has succeeded or failed.

use k8s_openapi::api::batch::v1::{JobSpec, PodFailurePolicyRule, SuccessPolicyRule};
use k8s_openapi::api::core::v1::Pod;
use trellis_model::batch::Indexes;
use trellis_model::conditions;

use super::{Planner, seconds};
use crate::controllers::pods;
use crate::reconcile::cache::summary::container_statuses;
use crate::reconcile::{Item, PodSummary};

const FAILURE_TARGET: &str = "FailureTarget";
const SUCCESS_CRITERIA_MET: &str = "SuccessCriteriaMet";
const POD_FAILURE_POLICY: &str = "PodFailurePolicy";
const BACKOFF_LIMIT_EXCEEDED: &str = "BackoffLimitExceeded";
const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";
const MAX_FAILED_INDEXES: &str = "MaxFailedIndexesExceeded";
const FAILED_INDEXES: &str = "FailedIndexes";

#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Count,
    Ignore,
    FailIndex,
    /// With the message for the Job's condition.
    FailJob(String),
}

/// The action of the first rule of `podFailurePolicy` that matches a failed Pod.
pub fn action(spec: &JobSpec, pod: &Item<PodSummary>) -> Action {
    let Some(policy) = &spec.pod_failure_policy else { return Action::Count };
    let pod = &Item { revision: pod.revision, object: pod.object.decode() };
    let mut rules = policy.rules.iter().enumerate();
    let Some((i, rule, cause)) = rules.find_map(|(i, rule)| Some((i, rule, cause(rule, pod)?))) else {
        return Action::Count;
    };
    match rule.action.as_str() {
        "Ignore" => Action::Ignore,
        "FailIndex" => Action::FailIndex,
        "FailJob" => Action::FailJob(format!("{cause} matching FailJob rule at index {i}")),
        _ => Action::Count,
    }
}

/// Why the rule matches the Pod, if it does.
fn cause(rule: &PodFailurePolicyRule, pod: &Item<Pod>) -> Option<String> {
    let name = || format!("{}/{}", pod.namespace(), pod.name());
    if let Some(codes) = &rule.on_exit_codes {
        return container_statuses(&pod.object).find_map(|container| {
            let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
            let selected = codes.container_name.as_ref().is_none_or(|name| *name == container.name);
            (selected && code != 0 && codes.values.contains(&code) == (codes.operator == "In"))
                .then(|| format!("Container {} for pod {} failed with exit code {code}", container.name, name()))
        });
    }
    rule.on_pod_conditions.iter().flatten().find_map(|pattern| {
        let condition = pods::condition(&pod.object, &pattern.type_)?;
        (condition.status == pattern.status.as_deref().unwrap_or("True"))
            .then(|| format!("Pod {} has condition {}", name(), pattern.type_))
    })
}

/// The outcome of a Job. It is recorded in an interim condition while the remaining Pods stop, and never changes.
#[derive(Debug)]
pub struct Verdict {
    pub succeeded: bool,
    pub reason: String,
    pub message: String,
}

impl Verdict {
    fn new(succeeded: bool, reason: &str, message: &str) -> Self {
        Self { succeeded, reason: reason.to_owned(), message: message.to_owned() }
    }

    pub(crate) fn interim_condition(&self) -> &'static str {
        if self.succeeded { SUCCESS_CRITERIA_MET } else { FAILURE_TARGET }
    }

    pub(crate) fn event_reason(&self) -> &'static str {
        let known = [POD_FAILURE_POLICY, BACKOFF_LIMIT_EXCEEDED, DEADLINE_EXCEEDED, MAX_FAILED_INDEXES, FAILED_INDEXES];
        known.into_iter().find(|reason| *reason == self.reason).unwrap_or("Failed")
    }
}

impl Planner<'_> {
    /// The verdict in the status.
    pub(super) fn verdict(&self) -> Option<Verdict> {
        [(SUCCESS_CRITERIA_MET, true), (FAILURE_TARGET, false)].into_iter().find_map(|(type_, succeeded)| {
            let found = conditions::find(self.status.conditions.as_ref(), type_).filter(|c| c.status == "True")?;
            let [reason, message] = [&found.reason, &found.message].map(|text| text.clone().unwrap_or_default());
            Some(Verdict { succeeded, reason, message })
        })
    }

    /// A new verdict. Failure takes precedence.
    pub(super) fn decide(&mut self) -> Option<Verdict> {
        let failure = |reason: &str, message: &str| Some(Verdict::new(false, reason, message));
        if let Some(message) = &self.fatal {
            return failure(POD_FAILURE_POLICY, message);
        }
        if self.exceeds_backoff_limit() {
            return failure(BACKOFF_LIMIT_EXCEEDED, "Job has reached the specified backoff limit");
        }
        if let (Some(limit), Some(start), false) =
            (self.spec.active_deadline_seconds, &self.status.start_time, self.is_suspended())
        {
            let left = seconds(limit).saturating_sub(self.now.since(start));
            if left.is_zero() {
                return failure(DEADLINE_EXCEEDED, "Job was active longer than specified deadline");
            }
            self.wake_in(left);
        }
        let (failed, succeeded) = (self.failed_indexes.count(), self.succeeded());
        if self.spec.max_failed_indexes.is_some_and(|max| failed > max) {
            return failure(MAX_FAILED_INDEXES, "Job has exceeded the specified maximal number of failed indexes");
        }
        if failed > 0 && self.spec.completions.is_some_and(|all| failed + succeeded >= all) {
            return failure(FAILED_INDEXES, "Job has failed indexes");
        }
        let mut rules = self.spec.success_policy.iter().flat_map(|policy| &policy.rules);
        if let Some(i) = rules.position(|rule| is_met(rule, &self.completed)) {
            return Some(Verdict::new(true, "SuccessPolicy", &format!("Matched rules at index {i}")));
        }
        (succeeded >= self.spec.completions.unwrap_or(1) && self.active.is_empty())
            .then(|| Verdict::new(true, "CompletionsReached", "Reached expected number of succeeded pods"))
    }

    /// With `restartPolicy: OnFailure`, restarts of containers count as well.
    fn exceeds_backoff_limit(&self) -> bool {
        let limit = self.spec.backoff_limit.unwrap_or(i32::MAX);
        let restarts_in_place =
            self.spec.template.spec.as_ref().is_some_and(|pod| pod.restart_policy.as_deref() == Some("OnFailure"));
        let restarts = self.active.iter().map(|pod| pod.object.restarts);
        self.status.failed.unwrap_or(0) > limit
            || (restarts_in_place && restarts.sum::<i64>() >= i64::from(limit.max(1)))
    }
}

fn is_met(rule: &SuccessPolicyRule, completed: &Indexes) -> bool {
    let required = rule.succeeded_indexes.as_deref().map(|text| text.parse::<Indexes>().unwrap_or_default());
    let have = required.as_ref().map_or_else(|| completed.count(), |required| required.count_common(completed));
    let need = rule.succeeded_count.or(required.map(|required| required.count()));
    have > 0 && need.is_some_and(|need| have >= need)
}
