#![allow(clippy::unwrap_used)]

mod cluster;
mod inputs;
mod verdicts;

use crate::report::Checked;
use crate::{Inputs, Report, Target, check};

fn new_cluster() -> Target {
    Target::New { pod_cidr: "10.244.0.0/16".parse().unwrap(), service_cidr: "10.96.0.0/16".parse().unwrap() }
}

fn checked_on(target: &Target, documents: &[&str]) -> Report {
    let mut inputs = Inputs::default();
    inputs.add_text("f", &documents.join("\n---\n"));
    check(inputs, target, "default")
}

fn checked(documents: &[&str]) -> Report {
    checked_on(&new_cluster(), documents)
}

/// An object named `a`. `rest` has further fields in flow style.
fn object(api_version: &str, kind: &str, rest: &str) -> String {
    format!("{{apiVersion: {api_version}, kind: {kind}, metadata: {{name: a}}, {rest}}}")
}

fn deployment(spec: &str, container: &str) -> String {
    let pod = format!("{{containers: [{{name: c, image: web, {container}}}], {spec}}}");
    let template = format!("{{metadata: {{labels: {{a: b}}}}, spec: {pod}}}");
    object("apps/v1", "Deployment", &format!("spec: {{selector: {{matchLabels: {{a: b}}}}, template: {template}}}"))
}

fn with_volume(source: &str) -> String {
    deployment(&format!("volumes: [{{name: v, {source}}}]"), "")
}

fn claim(spec: &str) -> String {
    let spec = format!("spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}, {spec}}}");
    object("v1", "PersistentVolumeClaim", &spec)
}

fn spread(key: &str) -> String {
    format!("topologySpreadConstraints: [{{maxSkew: 1, topologyKey: {key}, whenUnsatisfiable: DoNotSchedule}}]")
}

fn local_volume(label: &str, value: &str) -> String {
    let term = format!("{{matchExpressions: [{{key: {label}, operator: In, values: [{value}]}}]}}");
    let source = format!("local: {{path: /data}}, nodeAffinity: {{required: {{nodeSelectorTerms: [{term}]}}}}");
    let spec = format!("spec: {{capacity: {{storage: 1Gi}}, accessModes: [ReadWriteOnce], {source}}}");
    object("v1", "PersistentVolume", &spec)
}

fn service(spec: &str) -> String {
    object("v1", "Service", &format!("spec: {{selector: {{a: b}}, ports: [{{port: 80}}], {spec}}}"))
}

fn rule_names(object: &Checked) -> String {
    object.findings.iter().map(|finding| finding.rule).collect::<Vec<_>>().join(" ")
}

/// The rules that the first object meets.
fn first_rules(report: &Report) -> String {
    assert!(report.errors.is_empty() && !report.objects.is_empty(), "{report:?}");
    rule_names(&report.objects[0])
}

#[test]
fn the_manual_lists_every_rule() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/migrate/check.md")).unwrap();
    for rule in trellis_model::warnings::rules::ALL.iter().chain(crate::rules::ALL) {
        assert!(page.contains(&format!("| `{}` |", rule.name)), "docs/migrate/check.md lacks {}", rule.name);
    }
}

#[test]
fn advice_to_use_another_volume_or_node_says_to_copy_the_data() {
    use trellis_model::warnings::rules::{BLOCK_VOLUME, DISTRIBUTION_PATH, VOLUME_TYPE};

    use crate::rules::{MISSING_VOLUME, NODE_LABEL, NODE_NAME, STORAGE_CLASS};

    for rule in [BLOCK_VOLUME, DISTRIBUTION_PATH, VOLUME_TYPE, MISSING_VOLUME, NODE_LABEL, NODE_NAME, STORAGE_CLASS] {
        assert!(rule.fix.contains("copy"), "{rule:?}");
    }
}
