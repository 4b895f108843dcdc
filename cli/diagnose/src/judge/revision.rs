//! What changed in a workload's Pod template since it last worked.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use trellis_model::k8s_openapi::api::apps::v1::{ControllerRevision, ReplicaSet};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::workload::{REVISION_LABEL, revision_data, revision_template};

use super::pod_info;
use crate::context::{Context, Found};
use crate::object::{Named, Parts, items};
use crate::report::{Certainty, Finding};
use crate::text::{mentions, quoted};

const MAX_CHANGES: usize = 8;
const MAX_VALUE_CHARS: usize = 80;
const GENERATED: [&str; 3] = ["$patch", "pod-template-hash", "kubectl.kubernetes.io/restartedAt"];

/// A template as JSON, because every field is compared.
struct Revision {
    number: i64,
    template: Value,
    has_ready_pods: bool,
    is_failing: bool,
}

pub(super) fn compare_pod(cx: Context<'_>, pod: &Pod, finding: &mut Finding) {
    let Some(owner) = pod.controller().filter(|_| !pod.is_deleted() && finding.path.is_empty()) else {
        return;
    };
    if owner.kind == "ReplicaSet" {
        if let Found::Object(set) = cx.get::<ReplicaSet>(&owner.name) {
            compare_set(cx, set, finding);
        }
    } else if pod.labels().contains_key(REVISION_LABEL) {
        let siblings = cx.owned_by::<Pod>(&owner.uid).unwrap_or_default();
        let stored = cx.owned_by::<ControllerRevision>(&owner.uid).unwrap_or_default();
        let revisions = stored.into_iter().filter_map(|stored| {
            let is_of = |pod: &Pod| pod.labels().get(REVISION_LABEL).is_some_and(|hash| stored.name().ends_with(hash));
            Some(Revision {
                number: stored.revision.unwrap_or(0),
                template: revision_template(&stored.data.0)?,
                has_ready_pods: siblings.iter().any(|other| is_of(other) && pod_info::is_ready(other)),
                is_failing: is_of(pod),
            })
        });
        compare(cx, &pod_info::workload_name(pod), &revisions.collect::<Vec<_>>(), finding);
    }
}

pub(super) fn compare_set(cx: Context<'_>, failing: &ReplicaSet, finding: &mut Finding) {
    let Some(owner) = items(&failing.metadata.owner_references).find(|owner| owner.kind == "Deployment") else {
        return;
    };
    let Some(sets) = cx.owned_by::<ReplicaSet>(&owner.uid).filter(|sets| sets.len() > 1) else { return };
    let revisions = sets.into_iter().filter_map(|set| {
        Some(Revision {
            number: set.annotation("deployment.kubernetes.io/revision")?.parse().ok()?,
            template: revision_template(&revision_data(set.spec().template.as_ref()?))?,
            has_ready_pods: set.status().ready_replicas > Some(0),
            is_failing: set.uid() == failing.uid(),
        })
    });
    compare(cx, &format!("deployment/{}", owner.name), &revisions.collect::<Vec<_>>(), finding);
}

/// A revision is known to be healthy only while it has Ready Pods. Without such a one, the previous one is shown.
fn compare(cx: Context<'_>, workload: &str, revisions: &[Revision], finding: &mut Finding) {
    let Some(new) = revisions.iter().find(|revision| revision.is_failing && !revision.has_ready_pods) else { return };
    let earlier = revisions.iter().filter(|revision| revision.number < new.number);
    let Some(old) = earlier.max_by_key(|revision| (revision.has_ready_pods, revision.number)) else { return };
    let mut changes = Vec::new();
    differences("", &old.template, &new.template, &mut changes);
    if changes.is_empty() {
        return;
    }
    if changes.len() > MAX_CHANGES {
        let more = changes.split_off(MAX_CHANGES).len();
        changes.push(format!("and {more} more"));
    }
    let state = if old.has_ready_pods { "which has Ready Pods" } else { "the previous one" };
    changes.insert(0, format!("Changed since revision {}, {state}", old.number));
    finding.changes = changes;
    if finding.is_unknown() && old.has_ready_pods {
        let undo = cx.command(&format!("rollout undo {} --to-revision={}", quoted(workload), old.number));
        finding.cause += &format!(" since the change to revision {}", new.number);
        finding.fix = format!("correct that change, or take it back with {undo}");
        finding.certainty = Certainty::Likely;
    }
}

/// The fields of an object, or the items of a list by their distinct names, each with its piece of a path.
fn children(value: &Value) -> Option<BTreeMap<String, &Value>> {
    match value {
        Value::Null => Some(BTreeMap::new()),
        Value::Object(fields) if !fields.is_empty() => {
            let written = fields.iter().filter(|(key, _)| !GENERATED.contains(&key.as_str()));
            Some(written.map(|(key, value)| (format!(".{key}"), value)).collect())
        }
        Value::Array(list) => {
            let named = list.iter().filter_map(|item| Some((format!("[{}]", item["name"].as_str()?), item)));
            Some(named.collect::<BTreeMap<_, _>>()).filter(|named| named.len() == list.len())
        }
        _ => None,
    }
}

fn differences(path: &str, old: &Value, new: &Value, changes: &mut Vec<String>) {
    if old == new || path.ends_with("].name") {
        return;
    }
    let (Some(before), Some(after)) = (children(old), children(new)) else {
        let field = path.trim_start_matches('.').trim_start_matches("spec.");
        return changes.push(format!("{field}: {} -> {}", shown(path, old), shown(path, new)));
    };
    for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
        let [old, new] = [&before, &after].map(|side| side.get(key).copied().unwrap_or(&Value::Null));
        differences(&format!("{path}{key}"), old, new, changes);
    }
}

fn shown(path: &str, value: &Value) -> String {
    let written = value.to_string();
    let is_free_text = path.ends_with(".value") || value.is_array();
    if value.is_null() {
        "not set".to_owned()
    } else if is_free_text && mentions(&format!("{path} {written}"), &["pass", "secret", "token", "key]", "auth", "@"])
    {
        "(hidden)".to_owned()
    } else if written.chars().count() > MAX_VALUE_CHARS {
        written.chars().take(MAX_VALUE_CHARS).chain(['…']).collect()
    } else {
        written
    }
}
