//! Why an Ingress leads nowhere: its class, its backends and its certificates.

use std::collections::BTreeSet;

use trellis_model::Resource;
use trellis_model::k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use super::{references, service};
use crate::context::Context;
use crate::object::{Named, Parts, items, map, text};
use crate::report::{Finding, Reason, Report};
use crate::text::some_of;

const DEFAULT_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";
/// What named the class before `ingressClassName`. Controllers match it without an IngressClass.
const LEGACY_CLASS: &str = "kubernetes.io/ingress.class";
/// It also serves an Ingress without a class.
const TRAEFIK: &str = "traefik.io/ingress-controller";

pub(super) fn examine<'a>(cx: Context<'a>, ingress: &'a Ingress) -> Report {
    let has_address = ingress.status().load_balancer.iter().any(|status| items(&status.ingress).next().is_some());
    let mut targets = references::of_ingress(ingress);
    targets.retain(|to| to.kind != Resource::IngressClass || !has_address);
    let mut findings = service::follow(cx, &targets);
    if has_address {
        cx.checked("a controller has given it an address");
    } else {
        findings.extend(without_class(cx, ingress));
        if findings.is_empty() {
            cx.skipped("whether an ingress controller serves it: it has no address, but not every controller sets one");
        }
    }
    findings.extend(literal_pattern(ingress));
    let services: BTreeSet<&str> = targets.iter().filter(|to| to.kind == Resource::Service).map(|to| to.name).collect();
    Report::new(ingress, format!("routes to {}", some_of(services)), findings)
}

fn without_class(cx: Context<'_>, ingress: &Ingress) -> Option<Finding> {
    let classes = cx.list::<IngressClass>().filter(|_| ingress.spec().ingress_class_name.is_none())?;
    let takes_it = |class: &&IngressClass| match ingress.annotation(LEGACY_CLASS) {
        Some(name) => class.name() == name,
        None => {
            class.annotation(DEFAULT_CLASS) == Some("true")
                || class.spec.iter().any(|spec| text(&spec.controller) == TRAEFIK)
        }
    };
    let (cause, fix) = if classes.is_empty() {
        (
            "it has no address, and the cluster has no IngressClass, so no ingress controller seems to run",
            "install an ingress controller".to_owned(),
        )
    } else if classes.iter().any(takes_it) {
        return None;
    } else {
        let fix = format!("set spec.ingressClassName to one of: {}", some_of(classes.iter().map(|class| class.name())));
        ("it has no address, and names no existing IngressClass, so no controller takes it", fix)
    };
    Some(Finding::new(Reason::NoIngressController, cause, fix).likely())
}

/// Annotations can give paths another meaning, so an Ingress with a controller's annotation is left alone.
fn literal_pattern(ingress: &Ingress) -> Option<Finding> {
    if map(&ingress.metadata.annotations).keys().any(|key| key.contains("ingress.kubernetes.io/")) {
        return None;
    }
    let mut paths = items(&ingress.spec().rules).flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    let path =
        paths.find(|path| path.path_type != "ImplementationSpecific" && text(&path.path).contains(['*', '(']))?;
    let cause =
        format!("the path {} is matched literally, because its pathType is {}", text(&path.path), path.path_type);
    Some(Finding::new(Reason::Misconfigured, cause, "use pathType: Prefix with the part before the pattern").likely())
}
