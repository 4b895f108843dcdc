#![allow(clippy::unwrap_used)]

mod charts;
mod cluster;
mod deployable;
mod inputs;
mod verdicts;

use std::ffi::OsString;
use std::path::Path;

use trellis_cli_core::manifest::Input;

use crate::input::tools::{BuildError, Tools};
use crate::report::{Checked, Reason};
use crate::{Inputs, Report, Sources, Target, Verdict, check};

/// Records each run with the contents of its kustomization or values, and prints `output`.
#[derive(Default)]
struct FakeTools {
    /// `None` if the programs are not installed.
    output: Option<String>,
    runs: Vec<String>,
}

impl FakeTools {
    fn printing(output: &str) -> Self {
        Self { output: Some(output.to_owned()), runs: Vec::new() }
    }
}

impl Tools for FakeTools {
    fn kustomize(&mut self, folder: &Path) -> Result<String, BuildError> {
        self.runs.push(std::fs::read_to_string(folder.join("kustomization.yaml"))?);
        self.output.clone().ok_or(BuildError::NoKustomize)
    }

    fn helm(&mut self, arguments: &[OsString]) -> Result<String, BuildError> {
        if arguments[0] == "pull" {
            std::fs::write(Path::new(&arguments[2]).join("web.tgz"), "fetched")?;
        }
        let shown = |word: &OsString| std::fs::read_to_string(word).unwrap_or_else(|_| word.display().to_string());
        self.runs.push(arguments.iter().map(shown).collect::<Vec<_>>().join(" "));
        self.output.clone().ok_or(BuildError::NoHelm)
    }

    fn unpack(&mut self, archive: &Path) -> Result<String, BuildError> {
        Ok(std::fs::read_to_string(archive)?)
    }
}

fn folder(files: &[(&str, &str)]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    std::fs::create_dir(root.path().join(".git")).unwrap();
    for (name, content) in files {
        let path = root.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    root
}

fn sources(root: &Path) -> Sources<'static> {
    Sources { paths: vec![root.to_owned()], namespace: "default", ..Sources::default() }
}

fn checked_with(root: &Path, tools: &mut FakeTools) -> Report {
    check(Inputs::read_with(&sources(root), tools).unwrap(), &new_cluster(), &[], "default")
}

fn checked_folder(root: &Path) -> Report {
    checked_with(root, &mut FakeTools::default())
}

fn new_cluster() -> Target {
    Target::New { pod_cidr: "10.244.0.0/16".parse().unwrap(), service_cidr: "10.96.0.0/16".parse().unwrap() }
}

fn checked_on(target: &Target, documents: &[&str]) -> Report {
    checked_without(&[], target, documents)
}

fn checked_without(unread: &[trellis_model::Resource], target: &Target, documents: &[&str]) -> Report {
    let stdin = Some(Input { origin: "f".to_owned(), text: documents.join("\n---\n") });
    let inputs = Inputs::read_with(&Sources { stdin, ..Sources::default() }, &mut FakeTools::default()).unwrap();
    check(inputs, target, unread, "default")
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
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/check-rules.md")).unwrap();
    for rule in trellis_model::warnings::rules::ALL.iter().chain(crate::rules::ALL) {
        assert!(page.contains(&format!("| `{}` |", rule.name)), "docs/reference/check-rules.md lacks {}", rule.name);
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
