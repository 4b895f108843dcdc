//! The names of a kind, and finding a kind by them.

use std::fmt;

use serde_json::Value;

use super::{Resource, ResourceInfo, Scope, Subresource};
use crate::warnings;

/// A manifest or request names a kind that Trellis does not serve.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no matches for kind {kind:?} in version {api_version:?}: {}", alternatives(api_version, kind))]
pub struct UnknownKind {
    /// `apiVersion` as written.
    pub api_version: String,
    /// `kind` as written.
    pub kind: String,
}

/// Why a kind of Kubernetes is not served, given its name or its plural.
pub fn missing_feature(group: &str, name: &str) -> Option<&'static str> {
    match (group, name.to_ascii_lowercase().trim_end_matches('s')) {
        ("certificates.k8s.io", "podcertificaterequest") => Some(warnings::NO_POD_CERTIFICATES),
        ("certificates.k8s.io", "clustertrustbundle") => Some(warnings::NO_TRUST_BUNDLES),
        ("resource.k8s.io", "devicetaintrule") => Some(warnings::NO_DEVICE_ALLOCATION),
        _ => None,
    }
}

/// The same kind in the version that is served, or else all kinds.
fn alternatives(api_version: &str, kind: &str) -> String {
    let group = api_version.split('/').next().unwrap_or_default();
    if super::is_custom_group(group) && !group.ends_with(".k8s.io") {
        return "no established CustomResourceDefinition serves it".to_owned();
    }
    if let Some(why) = missing_feature(group, kind) {
        return why.to_owned();
    }
    let show = |r: Resource| format!("{} ({})", r.name(), r.api_version());
    match Resource::ALL.into_iter().find(|r| r.name().eq_ignore_ascii_case(kind)) {
        Some(same) => format!("Trellis serves {}", show(same)),
        None => format!("Trellis serves {}", Resource::ALL.map(show).join(", ")),
    }
}

impl Resource {
    /// Scope, subresources, columns and the rest of the kind's static facts.
    pub fn info(self) -> &'static ResourceInfo {
        &self.descriptor().info
    }

    /// The API group; empty for core.
    pub fn group(self) -> &'static str {
        self.descriptor().group
    }

    /// The version within the group.
    pub fn version(self) -> &'static str {
        self.descriptor().version
    }

    /// `apiVersion` as manifests write it.
    pub fn api_version(self) -> &'static str {
        self.descriptor().api_version
    }

    /// The kind's name: `Pod`.
    pub fn name(self) -> &'static str {
        self.descriptor().kind
    }

    /// The resource name: `pods`.
    pub fn plural(self) -> &'static str {
        self.descriptor().plural
    }

    /// Whether a manifest's `apiVersion` and `kind` are exactly those of this resource.
    pub fn describes(self, manifest: &Value) -> bool {
        manifest["apiVersion"] == self.api_version() && manifest["kind"] == self.name()
    }

    /// Abbreviations that the command line accepts.
    pub fn short_names(self) -> &'static [&'static str] {
        self.info().short_names
    }

    /// Whether objects live in a Namespace.
    pub fn namespaced(self) -> bool {
        self.info().scope == Scope::Namespaced
    }

    /// Whether the kind has this subresource.
    pub fn has(self, subresource: Subresource) -> bool {
        subresource == Subresource::Main || self.info().subresources.contains(&subresource)
    }

    /// `pods`, `deployments.apps`: the resource in error messages.
    pub fn qualified_plural(self) -> String {
        self.qualified(self.plural().to_owned())
    }

    /// `pod`, `deployment.apps`: the prefix that kubectl prints before `/name`.
    pub fn qualified_singular(self) -> String {
        self.qualified(self.name().to_ascii_lowercase())
    }

    fn qualified(self, name: String) -> String {
        match self.group() {
            "" => name,
            group => format!("{name}.{group}"),
        }
    }

    /// Every field that a field selector may name.
    pub fn selectable_fields(self) -> impl Iterator<Item = &'static str> {
        let namespace = self.namespaced().then_some("metadata.namespace");
        std::iter::once("metadata.name").chain(namespace).chain(self.info().selectable_fields.iter().copied())
    }

    /// The kind of an object key.
    pub fn from_group_kind(group: &str, kind: &str) -> Result<Self, UnknownKind> {
        Self::ALL
            .into_iter()
            .find(|r| r.name() == kind && r.group() == group)
            .ok_or_else(|| UnknownKind { api_version: group.to_owned(), kind: kind.to_owned() })
    }

    /// The kind of a manifest.
    pub fn from_api_version_kind(api_version: &str, kind: &str) -> Result<Self, UnknownKind> {
        Self::ALL
            .into_iter()
            .find(|r| r.name() == kind && r.api_version() == api_version)
            .ok_or_else(|| UnknownKind { api_version: api_version.to_owned(), kind: kind.to_owned() })
    }

    /// The kind that a user means by `po`, `pod`, `pods`, `Deployment`, `deployments.apps` or `deployments.v1.apps`.
    pub fn from_resource_name(word: &str) -> Option<Self> {
        let word = word.to_ascii_lowercase();
        let (bare, suffix) = word.split_once('.').map_or((word.as_str(), None), |(bare, suffix)| (bare, Some(suffix)));
        Self::ALL.into_iter().find(|r| {
            let in_group = |suffix: &str| {
                let unversioned = suffix.strip_prefix(r.version()).and_then(|rest| rest.strip_prefix('.'));
                unversioned.unwrap_or(suffix) == r.group()
            };
            suffix.is_none_or(in_group)
                && (r.plural() == bare || r.name().eq_ignore_ascii_case(bare) || r.short_names().contains(&bare))
        })
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
