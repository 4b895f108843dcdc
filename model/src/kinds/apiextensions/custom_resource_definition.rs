//! CustomResourceDefinition: names, versions and conversion. The control plane checks the schemas when it compiles them.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::{ServiceReference, WebhookClientConfig};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceConversion, CustomResourceDefinition, CustomResourceDefinitionNames, CustomResourceDefinitionStatus,
};

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource, is_custom_group};
use crate::validate::common::{required_name, required_one_of};
use crate::validate::{IMMUTABLE, complain, webhook};
use crate::{conditions, names, table};

/// Holds a deleted definition until its custom resources are gone.
pub const CRD_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("CREATED AT")];
const APPROVAL: &str = "api-approved.kubernetes.io";
/// The limit for versions, for short names and for categories.
const MAX_ITEMS: usize = 32;
const MAX_WARNING_BYTES: usize = 256;

impl Strategy for CustomResourceDefinition {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["crd", "crds"],
        categories: &["api-extensions"],
        subresources: &[Subresource::Status],
        has_generation: true,
        ..ResourceInfo::new(Scope::Cluster, 2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        let CustomResourceDefinitionNames { kind, singular, list_kind, .. } = &mut self.spec.names;
        crate::defaults::text(singular, &kind.to_ascii_lowercase());
        crate::defaults::text(list_kind, &format!("{kind}List"));
        let none = || CustomResourceConversion { strategy: "None".into(), webhook: None };
        let webhook = self.spec.conversion.get_or_insert_with(none).webhook.as_mut();
        if let Some(service) = webhook.and_then(|webhook| webhook.client_config.as_mut()?.service.as_mut()) {
            service.port.get_or_insert(443);
        }
        self.spec.preserve_unknown_fields.take_if(|preserve| !*preserve);
    }

    fn prepare_create(&mut self) {
        let accepted_names = Some(CustomResourceDefinitionNames::default());
        self.status = Some(CustomResourceDefinitionStatus { accepted_names, ..Default::default() });
        record_storage_version(self);
    }

    fn prepare_update(&mut self, _: &Self) {
        record_storage_version(self);
    }

    standard_methods!(copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let (spec, path) = (&self.spec, Path::new("spec"));
        let name = self.metadata.name.as_deref().unwrap_or_default();
        if name != format!("{}.{}", spec.names.plural, spec.group) {
            out.push(FieldError::invalid(
                &Path::new("metadata.name"),
                name,
                "must be spec.names.plural+\".\"+spec.group",
            ));
        }
        validate_group(self, out);
        validate_names(&spec.names, &path.child("names"), out);
        // A definition is served under its accepted names, which a client can write through the status.
        let accepted = self.status.as_ref().and_then(|status| status.accepted_names.as_ref());
        if let Some(accepted) = accepted.filter(|names| !names.plural.is_empty() && !names.kind.is_empty()) {
            validate_names(accepted, &Path::new("status.acceptedNames"), out);
        }
        required_one_of(out, &path.child("scope"), &spec.scope, &["Cluster", "Namespaced"]);
        validate_versions(self, out);
        if let Some(conversion) = &spec.conversion {
            validate_conversion(conversion, &path.child("conversion"), out);
        }
        if spec.preserve_unknown_fields == Some(true) {
            let why = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
            out.push(FieldError::invalid(&path.child("preserveUnknownFields"), true, why));
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        if !conditions::is_true(old.status.as_ref().and_then(|status| status.conditions.as_ref()), "Established") {
            return;
        }
        let (new, old) = (&self.spec, &old.spec);
        for (field, new, old) in
            [("spec.scope", &new.scope, &old.scope), ("spec.names.kind", &new.names.kind, &old.names.kind)]
        {
            if new != old {
                out.push(FieldError::invalid(&Path::new(field), new.as_str(), IMMUTABLE));
            }
        }
    }

    fn row(&self, _: Timestamp) -> Vec<String> {
        let created = self.metadata.creation_timestamp.as_ref().map(|time| time.0.to_string());
        vec![table::name(&self.metadata), created.unwrap_or_default()]
    }
}

fn validate_conversion(conversion: &CustomResourceConversion, path: &Path, out: &mut Vec<FieldError>) {
    required_one_of(out, &path.child("strategy"), &conversion.strategy, &["None", "Webhook"]);
    let path = path.child("webhook");
    let hook = conversion.webhook.clone().unwrap_or_default();
    if conversion.strategy != "Webhook" {
        if hook != Default::default() {
            out.push(FieldError::forbidden(&path, "should not be set when strategy is not set to Webhook"));
        }
        return;
    }
    if let Some(config) = hook.client_config {
        let service = config.service.map(|service| ServiceReference {
            name: service.name,
            namespace: service.namespace,
            path: service.path,
            port: service.port,
        });
        let config = WebhookClientConfig { ca_bundle: config.ca_bundle, service, url: config.url };
        webhook::client_config(&config, &path.child("clientConfig"), out);
    } else {
        out.push(FieldError::required(&path.child("clientConfig"), "required when strategy is set to Webhook"));
    }
    webhook::review_versions(&hook.conversion_review_versions, &path.child("conversionReviewVersions"), out);
}

fn record_storage_version(crd: &mut CustomResourceDefinition) {
    let stored = crd.status.get_or_insert_default().stored_versions.get_or_insert_default();
    if let Some(version) = crd.spec.versions.iter().find(|version| version.storage)
        && !stored.contains(&version.name)
    {
        stored.push(version.name.clone());
    }
}

fn validate_group(crd: &CustomResourceDefinition, out: &mut Vec<FieldError>) {
    let (group, path) = (crd.spec.group.as_str(), Path::new("spec.group"));
    if group.is_empty() {
        return out.push(FieldError::required(&path, ""));
    }
    complain(out, &path, group, names::check_dns1123_subdomain(group));
    if !group.contains('.') {
        out.push(FieldError::invalid(&path, group, "should be a domain with at least one dot"));
    } else if !is_custom_group(group) {
        out.push(FieldError::invalid(&path, group, "is a built-in API group"));
    }
    let protected = ["k8s.io", "kubernetes.io"].iter().any(|d| group == *d || group.ends_with(&format!(".{d}")));
    if protected && crd.metadata.annotations.as_ref().is_none_or(|all| !all.contains_key(APPROVAL)) {
        let why = format!("protected groups must have approval annotation {APPROVAL:?}");
        out.push(FieldError::required(&Path::new("metadata.annotations").key(APPROVAL), &why));
    }
}

fn label(name: &str, path: &Path, out: &mut Vec<FieldError>) {
    required_name(out, path, name, names::check_dns1035_label);
}

fn validate_names(names: &CustomResourceDefinitionNames, path: &Path, out: &mut Vec<FieldError>) {
    label(&names.plural, &path.child("plural"), out);
    label(&names.kind.to_ascii_lowercase(), &path.child("kind"), out);
    if let Some(singular) = &names.singular {
        label(singular, &path.child("singular"), out);
    }
    if let Some(list_kind) = &names.list_kind {
        label(&list_kind.to_ascii_lowercase(), &path.child("listKind"), out);
        if *list_kind == names.kind {
            out.push(FieldError::invalid(
                &path.child("listKind"),
                list_kind.as_str(),
                "kind and listKind may not be the same",
            ));
        }
    }
    for (field, list) in [("shortNames", &names.short_names), ("categories", &names.categories)] {
        match list.as_deref().unwrap_or_default() {
            list if list.len() > MAX_ITEMS => out.push(FieldError::too_many(&path.child(field), list.len(), MAX_ITEMS)),
            list => list.iter().enumerate().for_each(|(i, name)| label(name, &path.child(field).index(i), out)),
        }
    }
}

fn validate_versions(crd: &CustomResourceDefinition, out: &mut Vec<FieldError>) {
    let (versions, path) = (&crd.spec.versions, Path::new("spec.versions"));
    if versions.len() > MAX_ITEMS {
        return out.push(FieldError::too_many(&path, versions.len(), MAX_ITEMS));
    }
    let mut seen = BTreeSet::new();
    for (i, version) in versions.iter().enumerate() {
        let path = path.index(i);
        label(&version.name, &path.child("name"), out);
        if !seen.insert(&version.name) {
            out.push(FieldError::duplicate(&path.child("name"), version.name.as_str()));
        }
        let (Some(warning), path) = (&version.deprecation_warning, path.child("deprecationWarning")) else { continue };
        if version.deprecated != Some(true) {
            out.push(FieldError::invalid(&path, warning.as_str(), "can only be set for deprecated versions"));
        } else if warning.len() > MAX_WARNING_BYTES {
            out.push(FieldError::too_long(&path, MAX_WARNING_BYTES));
        } else if warning.contains(char::is_control) {
            out.push(FieldError::invalid(&path, warning.as_str(), "must only contain printable UTF-8 characters"));
        }
    }
    let storage: Vec<&str> = versions.iter().filter(|v| v.storage).map(|v| v.name.as_str()).collect();
    if storage.len() != 1 {
        out.push(FieldError::invalid(&path, storage, "must have exactly one version marked as storage version"));
    }
    let stored = crd.status.as_ref().and_then(|status| status.stored_versions.as_deref()).unwrap_or_default();
    for (i, name) in stored.iter().enumerate().filter(|(_, name)| !seen.contains(name)) {
        let path = Path::new("status.storedVersions").index(i);
        out.push(FieldError::invalid(&path, name.as_str(), "must appear in spec.versions"));
    }
}
