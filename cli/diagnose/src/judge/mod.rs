//! Pure functions from facts to findings.
//!
//! Each module examines one kind and may hand over to the next: a Service to its Pods, a Pod to its claim or node.
//! These hand-overs are mutually recursive, since a Pod can depend on a Service. What the judges share is in
//! `pod_info`, `suspect`, `binding`, `precautions` and `references`, which hand over to none.
//! Advice needs evidence. A judge that sees only a symptom returns [`Finding::unknown`].

mod access;
mod addresses;
mod admission;
mod autoscaler;
mod binding;
mod budget;
pub(crate) mod certificates;
mod claim;
mod clone;
mod cni;
mod command;
mod connections;
mod containers;
mod csi;
mod deletion;
mod dependencies;
mod devices;
mod environment;
mod eviction;
mod exhaustion;
mod failover;
mod families;
mod flows;
mod gateway;
mod hosts;
mod image;
mod inbound;
pub(crate) mod ingress;
mod job;
mod localhost;
mod logins;
mod mounts;
mod names;
pub(crate) mod node;
mod paths;
mod placement;
mod pod;
pub(crate) mod pod_info;
mod pod_network;
mod policy;
mod policy_effect;
mod ports;
mod precautions;
mod privileges;
mod probes;
mod program;
mod references;
mod revision;
mod scheduling;
mod service;
mod sockets;
mod stateful_set;
mod suspect;
mod users;
mod volume;
pub(crate) mod workload;

use std::cell::RefCell;

use trellis_model::{AnyObject, Resource};

use crate::context::Context;
use crate::facts::Facts;
use crate::gather::cluster::Certificates;
use crate::gather::objects::List;
use crate::gather::question::OpenQuestion;
use crate::report::{Certainty, Finding, Reason, Report};
use crate::{Error, Url, gateway_api};

/// An object to examine.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    BuiltIn(&'a AnyObject),
    GatewayApi(&'a gateway_api::Object),
    Url { namespace: &'a str, url: &'a Url },
}

impl<'a> From<&'a AnyObject> for Subject<'a> {
    fn from(object: &'a AnyObject) -> Self {
        Self::BuiltIn(object)
    }
}

/// The report is valid only if no question is open.
pub(crate) fn judge<'a>(
    facts: &Facts,
    subject: impl Into<Subject<'a>>,
) -> (Result<Report, Error>, Vec<Box<dyn OpenQuestion>>) {
    let notes = RefCell::default();
    let mut result = match subject.into() {
        Subject::BuiltIn(object) => examine(Context::new(facts, &notes, object.namespace()), object),
        Subject::GatewayApi(object) => Ok(gateway::examine(Context::new(facts, &notes, object.namespace()), object)),
        Subject::Url { namespace, url } => Ok(inbound::url::examine(Context::new(facts, &notes, namespace), url)),
    };
    let notes = notes.into_inner();
    if let Ok(report) = &mut result {
        report.skipped = notes.skipped;
        report.warnings.extend(notes.warnings);
        if report.findings.is_empty() {
            report.checked = notes.checked;
        }
    }
    (result, notes.open)
}

fn examine<'a>(cx: Context<'a>, object: &'a AnyObject) -> Result<Report, Error> {
    let kind = object.kind();
    let about =
        |symptom: &str, findings: Vec<Finding>| Report::about(kind, object.meta(), symptom.to_owned(), findings);
    if !matches!(kind, Resource::Pod | Resource::Namespace)
        && let Some(finding) = deletion::examine(cx, kind, object.meta())
    {
        return Ok(about("Terminating", vec![finding]));
    }
    // Without the Pods, "no problem" would mean nothing.
    if (kind == Resource::Service || workload::KINDS.contains(&kind))
        && let Some(Err(refusal)) = cx.try_ask(List::new(Resource::Pod, cx.bulk_namespace()))
    {
        return Err(refusal.clone().into());
    }
    let mut report = match object {
        AnyObject::Pod(pod) => pod::examine(cx, pod),
        AnyObject::Service(service) => service::examine(cx, service),
        AnyObject::PersistentVolumeClaim(claim) => claim::examine(cx, claim),
        AnyObject::PersistentVolume(volume) => claim::examine_volume(cx, volume),
        AnyObject::NetworkPolicy(policy) => policy::examine(cx, policy),
        AnyObject::Ingress(ingress) => ingress::examine(cx, ingress, None),
        AnyObject::HorizontalPodAutoscaler(autoscaler) => autoscaler::examine(cx, autoscaler),
        AnyObject::PodDisruptionBudget(budget) => budget::examine(cx, budget),
        AnyObject::Namespace(namespace) => deletion::examine_namespace(cx, namespace),
        AnyObject::Node(node) => {
            cx.checked("it is Ready, has its network, is under no pressure and is not cordoned");
            let mut report = node::examine(node, cx.now());
            if cx.is_survey() {
                // It has these from the cluster's `Health`.
                report.findings.clear();
            }
            report.findings.extend(pod_network::of_node(cx, node));
            report.findings.extend(devices::of_node(cx, node));
            if !cx.is_survey() {
                if report.findings.iter().any(|finding| finding.reason == Reason::Cordoned) {
                    report.findings.extend(budget::blocking_drain(cx, object.name()));
                }
                report.findings.extend(cx.ask(Certificates).into_iter().flat_map(|all| all.of_authorities(cx.now())));
            }
            report
        }
        _ if workload::KINDS.contains(&kind) => workload::examine(cx, object),
        _ => {
            let targets = references::of_configuration(object).ok_or(Error::UnsupportedKind(kind.name()))?;
            let findings = service::follow(cx, &targets);
            about(if findings.is_empty() { "its references resolve" } else { "has a broken reference" }, findings)
        }
    };
    // The network is suspected only if nothing else is certain. A survey reports it for the nodes.
    let is_explained = report
        .findings
        .iter()
        .filter(|finding| !finding.latent)
        .any(|finding| finding.certainty == Certainty::Observed && finding.reason != Reason::ProbeFailing);
    if !cx.is_survey() && !is_explained {
        report.findings.splice(0..0, pod_network::of_application(cx, object));
    }
    if !cx.is_survey() && report.findings.iter().all(Finding::is_warning) {
        match object {
            AnyObject::Service(service) => {
                report.findings.splice(0..0, inbound::trial::of_service(cx, service));
            }
            AnyObject::Pod(_) | AnyObject::Deployment(_) | AnyObject::StatefulSet(_) | AnyObject::DaemonSet(_) => {
                cx.skipped("whether requests reach it and succeed: name its Service, Ingress, route or URL");
            }
            _ => {}
        }
    }
    Ok(report)
}
