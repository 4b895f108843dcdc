//! Splits a text into Kubernetes objects, and says why any other document is none.

use std::path::Path;

use serde_json::Value;
use trellis_model::Resource;
use trellis_model::yaml::compose;

use super::{Document, Inputs, is_encrypted, kustomization};
use crate::charts::elements;
use crate::placeholders;
use crate::report::Reason;

/// Groups of tools whose configuration files look like objects.
const TOOL_GROUPS: [&str; 7] =
    ["k3d.io", "kind.x-k8s.io", "kubeadm.k8s.io", "k0sctl.k0sproject.io", "backstage.io", "skaffold", "helmfile"];

impl Inputs {
    /// Reads YAML or JSON documents, and returns the objects among them. `origin` names the text in the report.
    pub(super) fn add_documents(&mut self, origin: &str, text: &str) -> &mut [Document] {
        let first = self.documents.all.len();
        self.split(origin, text);
        &mut self.documents.all[first..]
    }

    /// A Compose file may lie beside the manifests of a repository. It is an error only if there are none.
    pub(super) fn report_compose_files(&mut self) {
        for (origin, error) in std::mem::take(&mut self.compose_files) {
            if self.documents.all.is_empty() {
                self.fail(origin, error);
            } else {
                self.skip(origin, Reason::NotKubernetes, &error.to_string());
            }
        }
    }

    fn split(&mut self, origin: &str, text: &str) {
        if is_encrypted(text.as_bytes()) {
            return self.skip(origin, Reason::Encrypted, "");
        }
        let Some(documents) = self.budget.parse(origin, text) else { return };
        if documents.is_empty() {
            return self.skip(origin, Reason::NotKubernetes, "empty");
        }
        let has_broken = documents.iter().any(Result::is_err);
        let is_kustomization = kustomization::folder_of(Path::new(origin)).is_some();
        if has_broken && !text.contains("apiVersion") && !is_kustomization {
            let reason = if placeholders::in_text(text) { Reason::Templated } else { Reason::NotKubernetes };
            return self.skip(origin, reason, "");
        }
        let is_template = has_broken && text.lines().any(is_template_line);
        let is_alone = documents.len() == 1;
        for (i, document) in documents.into_iter().enumerate() {
            let origin = if is_alone { origin.to_owned() } else { format!("{origin}, document {}", i + 1) };
            match document {
                Ok(document) => match document.duplicates.iter().find(|duplicate| duplicate.key == "apiVersion") {
                    // The second object has replaced the first.
                    Some(duplicate) => {
                        self.fail(origin, format!("{duplicate}; is a `---` missing between two objects?"))
                    }
                    None => self.add_value(origin, document.value),
                },
                Err(_) if is_template => self.skip(origin, Reason::Templated, ""),
                Err(why) => self.fail(origin, why),
            }
        }
    }

    fn add_value(&mut self, origin: String, mut value: Value) {
        let is_manifest = |item: &Value| item["apiVersion"].is_string() && item["metadata"].is_object();
        if value.as_array().is_some_and(|items| items.iter().any(is_manifest)) {
            return self.fail(origin, "this is an array of objects; separate them with `---`, or put them into a List");
        }
        if let Err(error) = compose::reject(&value) {
            if self.budget.keep(&origin, &Value::Null).is_some() {
                self.compose_files.push((origin, error));
            }
            return;
        }
        let text = |field: &str| value[field].as_str().unwrap_or_default().to_owned();
        let (api_version, kind) = (text("apiVersion"), text("kind"));
        if value["sops"].is_object() {
            return self.skip(origin, Reason::Encrypted, "SOPS");
        }
        if let Some(item_kind) = kind.strip_suffix("List")
            && let Some(Value::Array(items)) = value.get_mut("items").map(Value::take)
        {
            for (i, mut item) in items.into_iter().enumerate() {
                if let Some(fields) = item.as_object_mut().filter(|_| !item_kind.is_empty()) {
                    // The API omits the type of a typed list's items.
                    fields.entry("apiVersion").or_insert_with(|| api_version.as_str().into());
                    fields.entry("kind").or_insert_with(|| item_kind.into());
                }
                self.add_value(format!("{origin}, item {}", i + 1), item);
            }
            return;
        }
        let group = api_version.split('/').next().unwrap_or_default();
        if group == "kustomize.config.k8s.io" {
            self.skip(origin, Reason::Kustomization, "pass its folder");
        } else if kind.is_empty() && installs_charts(&origin, &value) {
            self.skip(origin, Reason::Chart, "Helmfile and Fleet releases are not rendered");
        } else if TOOL_GROUPS.contains(&group) || group.ends_with(".config.k8s.io") {
            self.skip(origin, Reason::NotKubernetes, &kind);
        } else if is_object(&api_version, &kind, value["metadata"].is_object()) {
            if self.budget.keep(&origin, &value).is_some() {
                self.documents.push(Document { origin, value, ..Document::default() });
            }
        } else {
            self.skip(origin, Reason::NotKubernetes, &kind);
        }
    }
}

/// Whether it configures Helmfile or Fleet.
fn installs_charts(origin: &str, value: &Value) -> bool {
    let name = origin.rsplit('/').next().unwrap_or(origin);
    ["helmfile.y", "fleet.y"].iter().any(|prefix| name.starts_with(prefix))
        || elements(&value["releases"]).any(|release| release["chart"].is_string())
}

/// An object that lacks one of its three parts still counts, so that the mistake is reported.
fn is_object(api_version: &str, kind: &str, has_metadata: bool) -> bool {
    let is_built_in = Resource::ALL.iter().any(|resource| resource.name() == kind);
    match (api_version.is_empty(), has_metadata) {
        (false, true) => true,
        (false, false) | (true, true) => is_built_in,
        (true, false) => false,
    }
}

/// Whether a placeholder on this line can break the YAML. A shell variable in a script cannot, so it does not excuse a
/// syntax error.
fn is_template_line(line: &str) -> bool {
    let line = line.trim_start().trim_start_matches("- ");
    let value = line.split_once(": ").map_or(line, |(_, value)| value.trim_start());
    let starts_with_one = ["{%", "<%", "%{", "${"].iter().any(|opening| line.starts_with(opening));
    let has_action = line.contains("{{") && !line.starts_with('#');
    let is_in_flow_style = value.starts_with(['[', '{']) && unquoted(value).any(placeholders::in_text);
    starts_with_one || has_action || is_in_flow_style
}

/// The parts of a line that are outside quotation marks.
fn unquoted(line: &str) -> impl Iterator<Item = &str> {
    let quote = line.chars().find(|c| matches!(c, '"' | '\'')).unwrap_or('"');
    line.split(quote).step_by(2)
}
