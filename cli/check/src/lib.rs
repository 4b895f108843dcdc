//! `trellis check`: whether manifests written for another cluster run on Trellis.
//!
//! [`Inputs`] reads the files, and [`check`] judges them without I/O. An object's findings come from the API server's
//! validation, from its table of warnings in [`trellis_model::warnings`], and from this crate's rules for what the
//! object needs from the rest of the input or the cluster.
#![forbid(unsafe_code)]

mod addresses;
mod charts;
mod input;
mod inventory;
mod needs;
mod object;
mod placeholders;
mod placement;
mod providers;
mod refusals;
mod report;
mod rules;
#[cfg(test)]
mod tests;
mod text;
mod volume_index;
mod volumes;

use std::collections::BTreeSet;

use trellis_model::warnings::rules::{Finding, Impact};

use charts::Coverage;
use input::Gap;
pub use input::deployable::{Deployable, Undeployable};
pub use input::{Inputs, Sources};
use inventory::Inventory;
pub use inventory::{CLUSTER_KINDS, Cluster, Target};
use needs::values::Scan;
use object::Object;
use report::{Checked, Reason, Skipped};
pub use report::{Report, Verdict};

/// Judges everything that was read. `namespace` is for objects that name none.
///
/// `unread` has the kinds that the user may not list. The target may still have some objects of them.
pub fn check(inputs: Inputs, target: &Target, unread: &[trellis_model::Resource], namespace: &str) -> Report {
    let Inputs { documents, charts, mut skipped, errors, .. } = inputs;
    let documents = documents.all.into_iter().filter(|document| !document.is_repeated);
    let objects: Vec<Object> = documents.map(|document| Object::new(document, namespace)).collect();
    let existing = target.objects();
    let mut inventory = Inventory::new(target, unread, &existing, &objects);
    for chart in objects.iter().flat_map(|object| &object.charts).chain(charts.iter().map(|(_, chart)| chart)) {
        inventory.providers.add(chart);
    }
    let workloads: BTreeSet<_> = objects.iter().filter(|object| object.is_workload()).map(Object::key).collect();

    let mut checked = Vec::new();
    for object in &objects {
        if object.is_cluster_state() || object.controller().is_some_and(|owner| workloads.contains(&owner)) {
            skipped.push(Skipped::new(&object.origin, Reason::Generated, object.to_string()));
            continue;
        }
        let mut findings = findings_of(object, &inventory);
        let unread = withhold(&mut findings, &inventory, &object.origin, &object.to_string());
        let gap = gap_of(object).or(unread);
        let installs = has_unchecked_chart(object);
        // What was only partly read can fail, but cannot pass. A chart passes through its objects.
        if gap.is_none() && !installs || has_obstacle(&findings) {
            checked.push(Checked::of_object(object, object.is_workload() || installs, findings));
        }
        skipped.extend(gap);
        skipped.extend(object.charts.iter().filter_map(|chart| chart.skipped(&object.origin)));
    }
    for (origin, chart) in &charts {
        skipped.extend(chart.skipped(origin));
        let mut findings = chart.findings(&inventory);
        skipped.extend(withhold(&mut findings, &inventory, origin, &chart.name));
        if has_obstacle(&findings) {
            checked.push(Checked::of_chart(origin, &chart.name, findings));
        }
    }
    Report::new(matches!(target, Target::Cluster(_)), checked, skipped, errors)
}

/// Removes the findings that depend on a kind that the user may not list, and returns the gap that this leaves.
fn withhold(findings: &mut Vec<Finding>, inventory: &Inventory<'_>, origin: &str, name: &str) -> Option<Skipped> {
    let judged = findings.drain(..).map(|finding| inventory.verified(finding));
    let (unread, known): (Vec<_>, Vec<_>) = judged.partition(|finding| finding.rule == rules::UNREAD);
    *findings = known;
    Some(Skipped::new(origin, Reason::Forbidden, format!("{name} depends on {}", unread.first()?.message)))
}

fn has_unchecked_chart(object: &Object) -> bool {
    object.charts.iter().any(|chart| chart.coverage != Coverage::Complete)
}

fn has_obstacle(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.rule.impact > Impact::Note)
}

fn findings_of(object: &Object, inventory: &Inventory<'_>) -> Vec<Finding> {
    let mut findings = object.findings.clone();
    if object.placeholder.is_none() && object.charts.is_empty() {
        findings.extend(needs::of(object, inventory));
    } else if object.placeholder.is_none() && findings.is_empty() && !has_unchecked_chart(object) {
        findings.extend(needs::definition(object, inventory));
    }
    findings.extend(object.charts.iter().flat_map(|chart| chart.findings(inventory)));
    let mut scan = Scan::new(inventory);
    object.patches.iter().for_each(|patch| scan.walk(patch, "patch"));
    findings.extend(scan.findings);
    if inventory.settings.ipv6().is_some() {
        findings.retain(|finding| !finding.rule.is_about_missing_ipv6());
    }
    if object.gap == Some(Gap::Values) {
        // A missing value leaves a required field empty.
        findings.retain(|finding| finding.rule != rules::INVALID);
    }
    findings
}

fn gap_of(object: &Object) -> Option<Skipped> {
    let (reason, detail) = match (&object.placeholder, &object.gap) {
        (Some(field), _) => (Reason::Templated, format!("{object} has a placeholder in {field}")),
        (None, Some(Gap::Values)) => (Reason::Templated, format!("{object} may depend on missing values or patches")),
        (None, Some(Gap::Patches)) => (Reason::Patch, format!("{object} has patches that were not applied")),
        (None, Some(Gap::Folder(path))) => {
            (Reason::Kustomization, format!("{object} applies {path}, which is not in the input"))
        }
        (None, None) => return None,
    };
    Some(Skipped::new(&object.origin, reason, detail))
}
