//! Validation of Jobs, and of the Job template in a CronJob.

use k8s_openapi::api::batch::v1::{Job, JobSpec, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule};
use k8s_openapi::api::core::v1::PodTemplateSpec;

use super::generated_labels;
use crate::batch::{Indexes, is_indexed};
use crate::field::{FieldError, Path};
use crate::selector::LabelSelector;
use crate::validate::common::{at_most, within};
use crate::validate::{IMMUTABLE, complain, meta, not_negative, one_of, pod, shown};
use crate::{conditions, names, semantically_equal};

/// Bounds the size of the index lists in the status.
const MAX_INDEXES: i32 = 100_000;
/// The bound on parallelism and failed indexes of a Job with more completions than that.
const MAX_INDEXES_OF_LARGE_JOB: i32 = 10_000;
const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_SUCCEEDED_INDEXES_BYTES: usize = 64 * 1024;

/// The rules that do not depend on the Job's name and uid.
pub(crate) fn spec(spec: &JobSpec, path: &Path, out: &mut Vec<FieldError>) {
    for (field, value) in [
        ("parallelism", spec.parallelism),
        ("completions", spec.completions),
        ("backoffLimit", spec.backoff_limit),
        ("ttlSecondsAfterFinished", spec.ttl_seconds_after_finished),
        ("backoffLimitPerIndex", spec.backoff_limit_per_index),
        ("maxFailedIndexes", spec.max_failed_indexes),
    ] {
        not_negative(out, &path.child(field), value.map(i64::from));
    }
    not_negative(out, &path.child("activeDeadlineSeconds"), spec.active_deadline_seconds);
    one_of(out, &path.child("completionMode"), spec.completion_mode.as_deref(), &["NonIndexed", "Indexed"]);
    let replacements: &[&str] =
        if spec.pod_failure_policy.is_some() { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    one_of(out, &path.child("podReplacementPolicy"), spec.pod_replacement_policy.as_deref(), replacements);
    if let Some(manager) = &spec.managed_by {
        let named = manager.split_once('/').filter(|(_, name)| !name.is_empty());
        if manager.len() > names::LABEL_MAX_BYTES {
            out.push(FieldError::too_long(&path.child("managedBy"), names::LABEL_MAX_BYTES));
        } else if named.is_none_or(|(domain, _)| !names::check_dns1123_subdomain(domain).is_empty()) {
            let why = "must be a domain-prefixed path (such as \"acme.io/foo\")";
            out.push(FieldError::invalid(&path.child("managedBy"), manager.as_str(), why));
        }
    }
    indexes(spec, path, out);
    success_policy(spec, &path.child("successPolicy"), out);
    if let Some(policy) = &spec.pod_failure_policy {
        let rules = path.child("podFailurePolicy.rules");
        at_most(out, &rules, policy.rules.len(), MAX_RULES);
        policy.rules.iter().enumerate().for_each(|(i, rule)| failure_rule(spec, rule, &rules.index(i), out));
    }
    pod::template(&spec.template, &path.child("template"), out);
    let restart = path.child("template.spec.restartPolicy");
    match spec.template.spec.as_ref().and_then(|pod| pod.restart_policy.as_deref()) {
        Some("Always") => out.push(FieldError::required(&restart, "valid values: \"OnFailure\", \"Never\"")),
        Some("OnFailure") if spec.pod_failure_policy.is_some() => {
            let why = "only \"Never\" is supported when podFailurePolicy is specified";
            out.push(FieldError::invalid(&restart, "OnFailure", why));
        }
        _ => {}
    }
}

fn indexes(spec: &JobSpec, path: &Path, out: &mut Vec<FieldError>) {
    let (per_index, max_failed) = (path.child("backoffLimitPerIndex"), path.child("maxFailedIndexes"));
    if spec.max_failed_indexes.is_some() && spec.backoff_limit_per_index.is_none() {
        out.push(FieldError::required(&per_index, "when maxFailedIndexes is specified"));
    }
    if !is_indexed(spec) {
        for (path, value) in [(&per_index, spec.backoff_limit_per_index), (&max_failed, spec.max_failed_indexes)] {
            out.extend(value.map(|n| FieldError::invalid(path, n, "requires indexed completion mode")));
        }
        return;
    }
    let Some(completions) = spec.completions else {
        return out.push(FieldError::required(&path.child("completions"), "when completion mode is Indexed"));
    };
    let large = completions > MAX_INDEXES && spec.backoff_limit_per_index.is_some();
    if large && spec.max_failed_indexes.is_none() {
        out.push(FieldError::required(
            &max_failed,
            &format!("must be specified when completions is above {MAX_INDEXES}"),
        ));
    }
    let limit = if large { MAX_INDEXES_OF_LARGE_JOB } else { MAX_INDEXES };
    for (path, value, limit) in [
        (&path.child("parallelism"), spec.parallelism, limit),
        (&max_failed, spec.max_failed_indexes, limit.min(completions)),
    ] {
        let why = format!("must be less than or equal to {limit} for an Indexed Job with {completions} completions");
        out.extend(value.filter(|n| *n > limit).map(|n| FieldError::invalid(path, n, &why)));
    }
}

fn success_policy(spec: &JobSpec, path: &Path, out: &mut Vec<FieldError>) {
    let Some(policy) = &spec.success_policy else { return };
    if !is_indexed(spec) {
        return out.push(FieldError::invalid(path, shown(policy), "requires indexed completion mode"));
    }
    let (rules, completions) = (path.child("rules"), spec.completions.unwrap_or(1));
    if policy.rules.is_empty() {
        out.push(FieldError::required(&rules, "a successPolicy needs at least one rule"));
    }
    at_most(out, &rules, policy.rules.len(), MAX_RULES);
    for (i, rule) in policy.rules.iter().enumerate() {
        let path = rules.index(i);
        if rule.succeeded_count.is_none() && rule.succeeded_indexes.is_none() {
            out.push(FieldError::required(
                &path,
                "at least one of succeededCount or succeededIndexes must be specified",
            ));
        }
        let mut available = completions;
        if let Some(text) = rule.succeeded_indexes.as_deref() {
            let path = path.child("succeededIndexes");
            match text.parse::<Indexes>() {
                _ if text.len() > MAX_SUCCEEDED_INDEXES_BYTES => {
                    out.push(FieldError::too_long(&path, MAX_SUCCEEDED_INDEXES_BYTES));
                }
                Ok(set) if set.last().is_some_and(|last| last >= completions) => {
                    out.push(FieldError::invalid(&path, text, "indexes must be less than spec.completions"));
                }
                Ok(set) => available = set.count(),
                Err(why) => out.push(FieldError::invalid(&path, text, &why)),
            }
        }
        let why = format!("must be between 0 and {available}, the number of indexes that the rule covers");
        within(out, &path.child("succeededCount"), rule.succeeded_count, 0..=available, &why);
    }
}

fn failure_rule(spec: &JobSpec, rule: &PodFailurePolicyRule, path: &Path, out: &mut Vec<FieldError>) {
    one_of(out, &path.child("action"), Some(rule.action.as_str()), &["Count", "FailIndex", "FailJob", "Ignore"]);
    if rule.action == "FailIndex" && spec.backoff_limit_per_index.is_none() {
        out.push(FieldError::invalid(
            &path.child("action"),
            "FailIndex",
            "requires the backoffLimitPerIndex to be set",
        ));
    }
    let patterns = rule.on_pod_conditions.as_deref().unwrap_or_default();
    if rule.on_exit_codes.is_some() != patterns.is_empty() {
        out.push(FieldError::invalid(path, shown(rule), "exactly one of onExitCodes and onPodConditions must be set"));
    }
    if let Some(codes) = &rule.on_exit_codes {
        exit_codes(spec, codes, &path.child("onExitCodes"), out);
    }
    let conditions = path.child("onPodConditions");
    at_most(out, &conditions, patterns.len(), MAX_RULES);
    for (i, pattern) in patterns.iter().enumerate() {
        let path = conditions.index(i);
        complain(out, &path.child("type"), &pattern.type_, names::check_qualified_name(&pattern.type_));
        one_of(out, &path.child("status"), pattern.status.as_deref(), &["False", "True", "Unknown"]);
    }
}

fn exit_codes(spec: &JobSpec, codes: &PodFailurePolicyOnExitCodesRequirement, path: &Path, out: &mut Vec<FieldError>) {
    one_of(out, &path.child("operator"), Some(codes.operator.as_str()), &["In", "NotIn"]);
    let pod = spec.template.spec.iter();
    let mut containers = pod.flat_map(|pod| pod.containers.iter().chain(pod.init_containers.iter().flatten()));
    if let Some(name) = &codes.container_name
        && !containers.any(|container| container.name == *name)
    {
        let why = "must be one of the container or initContainer names in the pod template";
        out.push(FieldError::invalid(&path.child("containerName"), name.as_str(), why));
    }
    let values = path.child("values");
    at_most(out, &values, codes.values.len(), MAX_EXIT_CODES);
    if codes.values.is_empty() {
        out.push(FieldError::invalid(&values, shown(&codes.values), "at least one value is required"));
    }
    if !codes.values.is_sorted_by(|a, b| a < b) {
        out.push(FieldError::invalid(&values, shown(&codes.values), "must be ordered and without duplicates"));
    }
    if let Some(i) = codes.values.iter().position(|code| *code == 0).filter(|_| codes.operator == "In") {
        out.push(FieldError::invalid(&values.index(i), 0, "must not be 0 for the In operator"));
    }
}

/// The name, which becomes a label value and a hostname, and the selector.
pub(super) fn identity(job: &Job, spec: &JobSpec, out: &mut Vec<FieldError>) {
    let name = job.metadata.name.as_deref().unwrap_or_default();
    if let Some(completions) = spec.completions.filter(|n| *n > 0 && is_indexed(spec)) {
        let hostname = format!("{name}-{}", completions - 1);
        if !names::check_dns1123_label(&hostname).is_empty() {
            let why = format!("the Pod hostname {hostname:?} would not be a valid DNS label");
            out.push(FieldError::invalid(&Path::new("metadata.name"), name, &why));
        }
    }
    let (path, manual) = (Path::new("spec.selector"), spec.manual_selector == Some(true));
    // A manifest has no uid, and no generated selector yet.
    if !manual && job.metadata.uid.is_none() {
        return;
    }
    let Some(selector) = &spec.selector else { return out.push(FieldError::required(&path, "")) };
    meta::selector(selector, &path, out);
    let Ok(parsed) = LabelSelector::from_k8s(selector) else { return };
    let labels = spec.template.metadata.as_ref().and_then(|meta| meta.labels.clone());
    let labels_path = Path::new("spec.template.metadata.labels");
    if !parsed.matches(&labels) {
        out.push(FieldError::invalid(&labels_path, shown(&labels), "`selector` does not match template `labels`"));
    }
    if manual {
        return;
    }
    let generated: std::collections::BTreeMap<String, String> =
        generated_labels(job).into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    for (key, want) in &generated {
        let found = labels.as_ref().and_then(|labels| labels.get(key));
        if found != Some(want) {
            out.push(FieldError::invalid(&labels_path.key(key), shown(&found), &format!("must be '{want}'")));
        }
    }
    if !parsed.matches(&Some(generated)) {
        let why = "`selector` not auto-generated; remove it, or set spec.manualSelector to true";
        out.push(FieldError::invalid(&path, shown(selector), why));
    }
}

pub(super) fn status(job: &Job, out: &mut Vec<FieldError>) {
    let Some(status) = &job.status else { return };
    let path = Path::new("status");
    for (field, value) in [("active", status.active), ("succeeded", status.succeeded), ("failed", status.failed)] {
        not_negative(out, &path.child(field), value.map(i64::from));
    }
    for (field, text) in [("completedIndexes", &status.completed_indexes), ("failedIndexes", &status.failed_indexes)] {
        if let Some(Err(why)) = text.as_deref().map(str::parse::<Indexes>) {
            out.push(FieldError::invalid(&path.child(field), shown(text), &why));
        }
    }
}

pub(super) fn update(job: &Job, old_job: &Job, out: &mut Vec<FieldError>) {
    let (Some(new), Some(old)) = (&job.spec, &old_job.spec) else { return };
    let path = Path::new("spec");
    if new.completions != old.completions && !(is_indexed(new) && new.completions == new.parallelism) {
        let why = if is_indexed(new) { "can only be modified in tandem with spec.parallelism" } else { IMMUTABLE };
        out.push(FieldError::invalid(&path.child("completions"), new.completions, why));
    }
    for (field, new, old) in [
        ("selector", shown(&new.selector), shown(&old.selector)),
        ("completionMode", shown(&new.completion_mode), shown(&old.completion_mode)),
        ("podFailurePolicy", shown(&new.pod_failure_policy), shown(&old.pod_failure_policy)),
        ("backoffLimitPerIndex", shown(&new.backoff_limit_per_index), shown(&old.backoff_limit_per_index)),
        ("managedBy", shown(&new.managed_by), shown(&old.managed_by)),
        ("successPolicy", shown(&new.success_policy), shown(&old.success_policy)),
    ] {
        if !semantically_equal(&new, &old) {
            out.push(FieldError::invalid(&path.child(field), new, IMMUTABLE));
        }
    }
    let is_mutable = has_mutable_template(old_job);
    let fixed =
        |template: &PodTemplateSpec| if is_mutable { without_mutable_fields(template) } else { template.clone() };
    if new.template != old.template && !semantically_equal(&fixed(&new.template), &fixed(&old.template)) {
        let why = format!("{IMMUTABLE}; delete the Job and create it again");
        out.push(FieldError::invalid(&path.child("template"), shown(&new.template), &why));
    }
}

/// Whether the Job is suspended, and the controller has stopped its Pods or never started any.
fn has_mutable_template(job: &Job) -> bool {
    let is_idle = job.status.as_ref().is_none_or(|status| {
        let is_stopped = status.start_time.is_none() || conditions::is_true(status.conditions.as_ref(), "Suspended");
        is_stopped && status.active.unwrap_or_default() == 0
    });
    is_idle && job.spec.as_ref().is_some_and(|spec| spec.suspend == Some(true))
}

/// Clears what may change in a suspended Job.
fn without_mutable_fields(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = template.clone();
    let meta = template.metadata.get_or_insert_default();
    (meta.labels, meta.annotations) = (None, None);
    let pod = template.spec.get_or_insert_default();
    (pod.node_selector, pod.tolerations, pod.scheduling_gates) = (None, None, None);
    pod.affinity.get_or_insert_default().node_affinity = None;
    for container in pod.containers.iter_mut().chain(pod.init_containers.iter_mut().flatten()) {
        container.resources = None;
    }
    template
}
