//! Connections that the nodes denied, and names that they could not resolve.

use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::policy::PodView;

use super::policy;
use crate::context::Context;
use crate::gather::pods::Failures;
use crate::net::flows::dual_stack::{End, Flow, Observed};
use crate::net::flows::{Peer, denials};
use crate::object::Named;
use crate::report::{Finding, Reason, distinct};
use crate::text::some_of;

const MAX_FLOWS: usize = 64;
const MAX_FINDINGS: usize = 3;

fn observed(cx: Context<'_>) -> Option<&Observed> {
    cx.ask(Failures { namespace: cx.bulk_namespace().to_owned() })
}

fn is(end: &End, pod: &Pod) -> bool {
    end.pod().is_some_and(|seen| seen.view.uid == pod.uid())
}

pub(super) fn unresolved<'a>(cx: Context<'a>, pod: &Pod) -> Vec<&'a str> {
    let failures = observed(cx).into_iter().flat_map(|observed| &observed.dns_failures);
    failures.filter(|failure| failure.pod.view.uid == pod.uid()).map(|failure| failure.name.as_str()).collect()
}

/// A query is denied at the ClusterIP, or at the Pod of a user's own server.
fn is_dns(flow: &Flow) -> bool {
    let is_system_pod = flow.destination.pod().is_some_and(|pod| pod.view.namespace == "kube-system");
    matches!(flow.destination.peer, Peer::ClusterDns) || (is_system_pod && flow.port == 53)
}

/// `None` if the nodes cannot tell.
pub(super) fn dns_was_denied(cx: Context<'_>, pod: &Pod) -> Option<bool> {
    Some(observed(cx)?.flows.iter().any(|flow| is(&flow.source, pod) && is_dns(flow)))
}

pub(super) fn denied_from(cx: Context<'_>, pod: &Pod) -> Vec<Finding> {
    denied(cx, |flow| is(&flow.source, pod))
}

pub(super) fn denied_to(cx: Context<'_>, pods: &[&Pod]) -> Vec<Finding> {
    denied(cx, |flow| pods.iter().any(|pod| is(&flow.destination, pod)))
}

fn describe(end: &End) -> String {
    let Some(seen) = end.pod() else { return end.to_string() };
    format!("{} {}/{}", seen.workload.kind, seen.workload.namespace, seen.workload.name)
}

/// Only what today's policies would still deny. They may be meant to, so the findings are no more than likely.
fn denied(cx: Context<'_>, is_wanted: impl Fn(&Flow) -> bool) -> Vec<Finding> {
    let is_current = |flow: &&Flow| {
        let was_relabeled = |view: &PodView| {
            view.namespace == cx.namespace
                && cx.get::<Pod>(&view.name).object().is_none_or(|pod| *pod.labels() != view.labels)
        };
        is_wanted(flow) && !flow.source.pod().is_some_and(|seen| was_relabeled(&seen.view))
    };
    let mut findings = Vec::new();
    for flow in observed(cx).into_iter().flat_map(|observed| &observed.flows).filter(is_current).take(MAX_FLOWS) {
        let ends = [&flow.source, &flow.destination].into_iter().filter_map(End::pod);
        let namespaces: Vec<&str> = ends.map(|seen| seen.view.namespace.as_str()).collect();
        let (from, to, port) = (describe(&flow.source), describe(&flow.destination), flow.port_text());
        if [&flow.source, &flow.destination].iter().any(|end| matches!(end.peer, Peer::UnknownPod)) {
            cx.skipped(format!(
                "why connections from {from} to {to} were denied: you may not read that Pod, or it is gone"
            ));
        }
        for denial in denials(flow, &policy::load(cx, &namespaces)) {
            let cause = format!(
                "NetworkPolicy {} blocks connections from {from} to {to} on port {port}",
                some_of(&denial.policies)
            );
            let rule = denial.rule.map(|rule| format!(": {rule}")).unwrap_or_default();
            let fix = format!("if they should be allowed, add an {} rule{rule}", denial.direction);
            let seen =
                format!("node {} dropped {} packets, the last {} s ago", flow.node, flow.count, flow.age.as_secs());
            findings.push(Finding::new(Reason::BlockedByPolicy, cause, fix).likely().with([seen]));
        }
    }
    distinct(findings).into_iter().take(MAX_FINDINGS).collect()
}
