//! Rules that workloads share.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector as K8sSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{meta, not_negative, pod, shown};
use crate::field::{FieldError, Path};
use crate::selector::LabelSelector;

pub(crate) fn workload_template(
    selector: &K8sSelector,
    template: &PodTemplateSpec,
    kind: &str,
    path: &Path,
    out: &mut Vec<FieldError>,
) {
    let sel = path.child("selector");
    meta::selector(selector, &sel, out);
    let parsed = LabelSelector::from_k8s(selector);
    if let Ok(s) = &parsed {
        if s.is_everything() {
            let m = format!("empty selector is invalid for {kind}");
            out.push(FieldError::invalid(&sel, shown(selector), &m));
        } else if !s.matches(&template.metadata.as_ref().and_then(|m| m.labels.clone())) {
            out.push(FieldError::invalid(
                &path.child("template").child("metadata").child("labels"),
                shown(&template.metadata.as_ref().and_then(|m| m.labels.clone()).unwrap_or_default()),
                "`selector` does not match template `labels`",
            ));
        }
    }
    let t = path.child("template");
    pod::template(template, &t, out);
    let Some(spec) = &template.spec else { return };
    // An unknown word has been told by the Pod's own rules.
    if let Some(policy @ ("Never" | "OnFailure")) = spec.restart_policy.as_deref() {
        out.push(FieldError::not_supported(&t.child("spec.restartPolicy"), policy, &["Always"]));
    }
    if spec.active_deadline_seconds.is_some() {
        out.push(FieldError::forbidden(
            &t.child("spec").child("activeDeadlineSeconds"),
            "activeDeadlineSeconds in ReplicaSet is not Supported",
        ));
    }
}

pub(crate) fn percent(v: &IntOrString) -> Option<u64> {
    match v {
        IntOrString::Int(_) => None,
        IntOrString::String(s) => s.strip_suffix('%').and_then(|n| n.parse().ok()),
    }
}

pub(crate) fn is_zero(v: &IntOrString) -> bool {
    match v {
        IntOrString::Int(n) => *n == 0,
        IntOrString::String(_) => percent(v) == Some(0),
    }
}

pub(crate) fn amount(v: &IntOrString, path: &Path, at_most_all: bool, out: &mut Vec<FieldError>) {
    match v {
        IntOrString::Int(n) => not_negative(out, path, Some(i64::from(*n))),
        IntOrString::String(s) => match percent(v) {
            None => out.push(FieldError::invalid(
                path,
                s.as_str(),
                "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')",
            )),
            Some(p) if at_most_all && p > 100 => {
                out.push(FieldError::invalid(path, s.as_str(), "must not be greater than 100%"));
            }
            Some(_) => {}
        },
    }
}
