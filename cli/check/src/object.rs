//! One object, with the findings that the API server would have for it alone.

use std::collections::HashSet;
use std::fmt;

use serde_json::{Value, json};
use trellis_model::canonical::canonicalize;
use trellis_model::message::shorten;
use trellis_model::resource::is_custom_group;
use trellis_model::warnings::rules::{Finding, Impact};
use trellis_model::{AnyObject, Resource, warnings};

use crate::charts::Chart;
use crate::input::{Document, Gap};
use crate::report::Checked;
use crate::{placeholders, rules};

/// The store's limit for an object as JSON.
const MAX_OBJECT_BYTES: usize = 3 << 19;
/// A Job's selector is made from its uid.
const UID: &str = "00000000-0000-4000-8000-000000000000";
/// Kinds that describe the old cluster, and are not moved.
const STATE_KINDS: [(&str, &str); 13] = [
    ("", "ComponentStatus"),
    ("", "Event"),
    ("", "Node"),
    ("apps", "ControllerRevision"),
    ("cilium.io", "CiliumEndpoint"),
    ("cilium.io", "CiliumIdentity"),
    ("cilium.io", "CiliumNode"),
    ("events.k8s.io", "Event"),
    ("metrics.k8s.io", "NodeMetrics"),
    ("metrics.k8s.io", "PodMetrics"),
    ("resource.k8s.io", "ResourceSlice"),
    ("storage.k8s.io", "CSINode"),
    ("storage.k8s.io", "VolumeAttachment"),
];

/// Kind, namespace and name.
pub(crate) type Key<'a> = (&'a str, &'a str, &'a str);

pub(crate) struct Object {
    pub origin: String,
    pub api_version: String,
    pub kind: String,
    /// Empty for a cluster-scoped kind, and for a custom resource that names none.
    pub namespace: String,
    pub name: String,
    pub manifest: Value,
    /// A built-in object that could be decoded, with its defaults.
    pub typed: Option<AnyObject>,
    /// The first field that a template has left open.
    pub placeholder: Option<String>,
    pub findings: Vec<Finding>,
    pub gap: Option<Gap>,
    pub charts: Vec<Chart>,
    pub patches: Vec<Value>,
}

impl Object {
    pub fn new(document: Document, default_namespace: &str) -> Self {
        let Document { origin, value: mut manifest, gap, charts, patches, .. } = document;
        AnyObject::convert(&mut manifest);
        if let Some(fields) = manifest.as_object_mut() {
            fields.remove("status");
        }
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let metadata = &manifest["metadata"];
        let mut object = Self {
            origin,
            api_version: text(&manifest["apiVersion"]),
            kind: text(&manifest["kind"]),
            namespace: text(&metadata["namespace"]),
            name: text(metadata.get("name").unwrap_or(&metadata["generateName"])),
            manifest,
            typed: None,
            placeholder: None,
            findings: Vec::new(),
            gap,
            charts,
            patches,
        };
        if let Some(finding) = too_large(object.manifest.to_string().len()) {
            object.findings.push(finding);
            return object;
        }
        match Resource::from_api_version_kind(&object.api_version, &object.kind) {
            Ok(resource) => object.read_built_in(resource, default_namespace),
            Err(_) => object.read_other(),
        }
        object
    }

    fn read_built_in(&mut self, resource: Resource, default_namespace: &str) {
        if !resource.namespaced() {
            self.namespace.clear();
        } else if self.namespace.is_empty() {
            default_namespace.clone_into(&mut self.namespace);
        }
        // A definition's schema describes templates more often than it is one.
        self.placeholder = match resource {
            Resource::CustomResourceDefinition => self.placeholder_in_identity(),
            _ => placeholders::find(&self.manifest),
        };
        self.findings = warnings::findings(resource, &self.manifest);
        if self.placeholder.is_some() {
            return;
        }
        canonicalize(resource, &mut self.manifest);
        let (mut typed, unknown) = match AnyObject::from_value(resource, &self.manifest) {
            Ok(decoded) => decoded,
            Err(error) => {
                let wrong = AnyObject::type_errors(resource, &self.manifest);
                if wrong.is_empty() {
                    self.findings.push(rules::INVALID.at("", error.to_string()));
                }
                self.drop_findings_at(wrong.iter().map(|(field, _)| field));
                return self.findings.extend(wrong.into_iter().map(|(field, why)| rules::INVALID.at(field, why)));
            }
        };
        self.drop_findings_at(unknown.iter());
        for field in unknown {
            self.findings.push(rules::UNKNOWN_FIELD.at(field, "unknown field, which `apply` refuses"));
        }
        self.prepare(&mut typed);
        self.findings.extend(too_large(typed.encode().len()));
        let blockers = self.findings.iter().filter(|finding| finding.rule.impact == Impact::Blocker);
        let mut explained: HashSet<String> = blockers.map(|finding| finding.field.clone()).collect();
        for error in
            typed.validate_create().into_iter().chain(trellis_model::validate::ambiguous_addresses(&typed, None))
        {
            if explained.insert(error.field.clone()) {
                self.findings.push(rules::INVALID.at(error.field, error.message));
            }
        }
        self.typed = Some(typed);
    }

    fn drop_findings_at<'a>(&mut self, fields: impl Iterator<Item = &'a String>) {
        let fields: HashSet<_> = fields.collect();
        self.findings.retain(|finding| !fields.contains(&finding.field));
    }

    /// What the server does to a new object before it validates it.
    fn prepare(&self, typed: &mut AnyObject) {
        let metadata = typed.meta_mut();
        metadata.namespace = Some(self.namespace.clone()).filter(|namespace| !namespace.is_empty());
        metadata.uid.get_or_insert_with(|| UID.to_owned());
        metadata.managed_fields = None;
        metadata.deletion_timestamp = None;
        metadata.deletion_grace_period_seconds = None;
        if let (None, Some(prefix)) = (&metadata.name, &metadata.generate_name) {
            metadata.name = Some(format!("{}bcdfg", prefix.chars().take(58).collect::<String>()));
        }
        typed.set_defaults();
        typed.prepare_create();
    }

    fn read_other(&mut self) {
        self.placeholder = self.placeholder_in_identity();
        if !self.is_custom() {
            if self.placeholder.is_none() {
                self.findings.push(self.unserved());
            }
            return;
        }
        self.findings.extend(warnings::custom_resource(self.group(), &self.kind, &self.manifest));
        if self.has_pod_template() {
            // Its controller decides about fields that a Pod would not accept, so notes are left out.
            let pod = json!({"spec": self.manifest["spec"]["template"]["spec"]});
            for finding in warnings::findings(Resource::Pod, &pod) {
                if finding.rule.impact > Impact::Note {
                    self.findings.push(finding.rule.at(format!("spec.template.{}", finding.field), finding.message));
                }
            }
        }
    }

    fn unserved(&self) -> Finding {
        let Self { api_version, kind, .. } = self;
        if api_version.is_empty() || kind.is_empty() {
            return rules::INVALID.at("", "every object needs apiVersion and kind");
        }
        if let Some(why) = trellis_model::resource::missing_feature(self.group(), kind) {
            return rules::UNSERVED_KIND.at("", why);
        }
        let served = Resource::ALL.into_iter().find(|resource| resource.name().eq_ignore_ascii_case(kind));
        let instead = served.map(|served| format!("; it serves {served} in {}", served.api_version()));
        rules::UNSERVED_KIND
            .at("", format!("Trellis does not serve {kind} in {api_version}{}", instead.unwrap_or_default()))
    }

    fn placeholder_in_identity(&self) -> Option<String> {
        let fields = [
            ("apiVersion", &self.api_version),
            ("kind", &self.kind),
            ("metadata.name", &self.name),
            ("metadata.namespace", &self.namespace),
        ];
        fields.into_iter().find(|(_, text)| placeholders::in_string(text)).map(|(field, _)| field.to_owned())
    }

    pub fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }

    pub(crate) fn is_custom(&self) -> bool {
        is_custom_group(self.group()) && !self.kind.is_empty()
    }

    fn has_pod_template(&self) -> bool {
        self.manifest["spec"]["template"]["spec"]["containers"].is_array()
    }

    /// Whether it is a Pod or creates Pods.
    pub(crate) fn is_workload(&self) -> bool {
        if self.is_custom() {
            return self.has_pod_template();
        }
        let has_pods = |resource: &Resource| resource.name() == self.kind && !resource.info().pod_spec_path.is_empty();
        Resource::ALL.iter().any(has_pods)
    }

    pub(crate) fn is_cluster_state(&self) -> bool {
        let is_own = matches!(
            (self.kind.as_str(), self.namespace.as_str(), self.name.as_str()),
            ("Service", "default", "kubernetes") | ("ServiceCIDR", "", "kubernetes")
        );
        is_own || STATE_KINDS.contains(&(self.group(), self.kind.as_str()))
    }

    pub fn key(&self) -> Key<'_> {
        (self.kind.as_str(), self.namespace.as_str(), self.name.as_str())
    }

    /// The built-in workload that has created this one.
    pub fn controller(&self) -> Option<Key<'_>> {
        let owners = self.typed.as_ref()?.meta().owner_references.as_ref().filter(|_| self.is_workload())?;
        let owner = owners.iter().find(|owner| owner.controller == Some(true))?;
        let is_built_in = Resource::from_api_version_kind(&owner.api_version, &owner.kind).is_ok();
        let key = (owner.kind.as_str(), self.namespace.as_str(), owner.name.as_str());
        (is_built_in && self.kind != owner.kind).then_some(key)
    }
}

fn too_large(bytes: usize) -> Option<Finding> {
    let why = || format!("the object has {bytes} bytes as JSON, and the limit is {MAX_OBJECT_BYTES}");
    (bytes > MAX_OBJECT_BYTES).then(|| rules::INVALID.at("", why()))
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::report::title(&self.kind, &self.namespace, &self.name))
    }
}

impl Checked {
    pub(crate) fn of_object(object: &Object, workload: bool, findings: Vec<Finding>) -> Self {
        Self {
            api_version: shorten(&object.api_version),
            kind: shorten(&object.kind),
            namespace: shorten(&object.namespace),
            workload,
            ..Self::of_chart(&object.origin, &object.name, findings)
        }
    }
}
