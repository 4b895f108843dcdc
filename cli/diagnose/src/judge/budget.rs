//! PodDisruptionBudgets that protect nothing, or never let a node be drained.

use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::k8s_openapi::api::policy::v1::PodDisruptionBudget;
use trellis_model::resources::is_finished;
use trellis_model::selector::LabelSelector;

use super::{pod, precautions};
use crate::context::Context;
use crate::object::{Named, Parts, text};
use crate::report::{Finding, Reason, Report};

fn pods_of<'a>(cx: Context<'a>, budget: &PodDisruptionBudget) -> Option<Vec<&'a Pod>> {
    let selector = LabelSelector::from_k8s(budget.spec().selector.as_ref()?).ok()?;
    Some(cx.list::<Pod>()?.into_iter().filter(|pod| selector.matches(pod.labels()) && !is_finished(pod)).collect())
}

pub(super) fn examine<'a>(cx: Context<'a>, budget: &'a PodDisruptionBudget) -> Report {
    let status = budget.status();
    let symptom = format!("allows {} disruptions", status.disruptions_allowed.unwrap_or(0));
    let Some(pods) = pods_of(cx, budget) else { return Report::new(budget, symptom, []) };
    let is_cordoned = |pod: &&Pod| {
        cx.get::<Node>(text(&pod.spec().node_name)).object().is_some_and(|node| node.spec().unschedulable == Some(true))
    };
    // Operators hold a primary in place this way, so a survey mentions it only during a drain.
    let findings = if status.disruptions_allowed.unwrap_or(0) > 0 || (cx.is_survey() && !pods.iter().any(is_cordoned)) {
        cx.checked("it selects Pods, and lets one of them be evicted");
        Vec::new()
    } else if pods.is_empty() {
        vec![Finding::new(
            Reason::NoMatchingPods,
            "its selector matches no Pod, so it protects nothing",
            "correct spec.selector",
        )]
    } else if status.desired_healthy.unwrap_or(0) >= status.expected_pods.unwrap_or(0) {
        let cause = format!(
            "PodDisruptionBudget {} needs {} of {} Pods, so it blocks every eviction and drain",
            budget.name(),
            status.desired_healthy.unwrap_or(0),
            pods.len()
        );
        let fix = if budget.spec().min_available.is_none() {
            "set maxUnavailable to 1 or more"
        } else if pods.iter().any(|pod| precautions::would_share_files(cx, pod)) {
            "lower minAvailable. Another replica would write to the same volume"
        } else {
            "lower minAvailable, or add replicas if the program keeps no data or replicates it"
        };
        vec![Finding::new(Reason::DisruptionBlocked, cause, fix)]
    } else {
        let cause = format!(
            "PodDisruptionBudget {} blocks evictions while only {} of {} Pods are healthy",
            budget.name(),
            status.current_healthy.unwrap_or(0),
            status.expected_pods.unwrap_or(0)
        );
        let mut findings = pod::examine_all(cx, &pods);
        findings.push(Finding::new(Reason::DisruptionBlocked, cause, "get the other Pods Ready").into_symptom());
        findings
    };
    Report::new(budget, symptom, findings)
}

/// The budgets that keep Pods on a cordoned node.
pub(super) fn blocking_drain(cx: Context<'_>, node: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for budget in cx.everywhere::<PodDisruptionBudget>().unwrap_or_default() {
        let cx = cx.in_namespace(budget.namespace());
        if pods_of(cx, budget).unwrap_or_default().iter().any(|pod| text(&pod.spec().node_name) == node) {
            findings.extend(examine(cx, budget).into_causes());
        }
    }
    findings
}
