//! Follows an Ingress: class, controller, rules, certificates, Services and policies, then a test request.

pub(crate) mod annotations;
mod class;
mod rules;

use std::collections::BTreeSet;

use trellis_model::Resource;
use trellis_model::k8s_openapi::api::networking::v1::Ingress;

use self::class::Class;
use super::inbound::route::{self, Asked, Route, covers};
use super::inbound::trial::Trial;
use super::inbound::{backend, tls};
use super::{references, service};
use crate::context::Context;
use crate::object::{Parts, items, text};
use crate::report::{Certainty, Finding, Reason, Report, distinct};
use crate::text::some_of;

fn has_address(ingress: &Ingress) -> bool {
    ingress.status().load_balancer.iter().any(|status| items(&status.ingress).next().is_some())
}

pub(super) fn examine<'a>(cx: Context<'a>, ingress: &'a Ingress, asked: Option<Asked<'_, 'a>>) -> Report {
    let routes = asked.map_or_else(|| route::of_ingress(ingress), |asked| vec![asked.route.clone()]);
    let services: BTreeSet<&str> = routes.iter().flat_map(|route| &route.target).map(|to| to.service).collect();
    let class = Class::of(cx, ingress);
    let mut findings = class.examine(cx);
    findings.extend(rules::examine(cx, ingress, &class, &routes));
    findings.extend(annotations::examine(cx, ingress, &class));
    findings.extend(certificates(cx, ingress, &routes));
    let mut targets = references::of_ingress(ingress);
    targets.retain(|to| to.kind == Resource::Secret || (to.kind == Resource::Service && services.contains(to.name)));
    findings.extend(match asked {
        Some(_) => references::follow_with(cx, &targets, service::request_causes),
        None => service::follow(cx, &targets),
    });
    match class.controller() {
        Some(controller) => backend::check_policies(cx, controller, &routes, &mut findings),
        None => backend::check_policies_without_controller(cx, &routes),
    }
    let mut is_served = false;
    if findings.iter().all(Finding::is_warning) {
        let requests: Vec<_> = match asked {
            Some(asked) => vec![(asked.route, asked.url.clone())],
            None => {
                routes.iter().filter_map(|route| Some((route, route.example(has_tls(ingress, route.host))?))).collect()
            }
        };
        let trial = Trial {
            cx,
            product: class.product,
            controller: class.controller(),
            listener: None,
            is_asked: asked.is_some(),
        };
        let outcome = trial.run(&requests);
        is_served = outcome.is_served;
        findings.extend(outcome.findings);
    } else if !cx.is_survey() {
        cx.skipped("a test request: fix the causes above first");
    }
    let mut causes = if is_served { Vec::new() } else { Vec::from_iter(class.not_taken(cx)) };
    let is_unexplained =
        |finding: &Finding| finding.reason == Reason::RequestFailed && finding.certainty != Certainty::Observed;
    if !has_address(ingress) || findings.iter().any(is_unexplained) {
        causes.extend(class.controller().into_iter().flat_map(|controller| controller.refusals(cx)));
    }
    if !causes.is_empty() {
        findings.retain(|finding| !is_unexplained(finding));
    }
    findings.extend(causes);
    if findings.is_empty() {
        class.note_address(cx, is_served);
    }
    Report::new(ingress, format!("routes to {}", some_of(services)), distinct(findings))
}

fn has_tls(ingress: &Ingress, host: &str) -> bool {
    items(&ingress.spec().tls)
        .any(|tls| items(&tls.hosts).len() == 0 || items(&tls.hosts).any(|name| covers(name, host)))
}

fn certificates(cx: Context<'_>, ingress: &Ingress, routes: &[Route<'_>]) -> Vec<Finding> {
    let entries = items(&ingress.spec().tls);
    let routed: Vec<&str> = routes.iter().map(|route| route.host).filter(|host| !host.is_empty()).collect();
    let mut findings = Vec::new();
    for entry in entries.clone().take(references::MAX_TARGETS) {
        let is_listed = |host: &str| items(&entry.hosts).any(|name| covers(name, host));
        let mut hosts: Vec<&str> = routed.iter().copied().filter(|host| is_listed(host)).collect();
        // An only entry that lists no rule's host was meant for them all the same.
        let is_stray = entries.len() == 1 && !items(&ingress.spec().rules).any(|rule| is_listed(text(&rule.host)));
        if is_stray {
            hosts.clone_from(&routed);
        }
        findings.extend(tls::examine(cx, text(&entry.secret_name), &hosts));
    }
    if let Some(host) = routed.iter().find(|host| entries.len() > 0 && !has_tls(ingress, host)) {
        cx.warn(format!("spec.tls does not list the host {host}, so it may get the controller's default certificate"));
    }
    findings
}
