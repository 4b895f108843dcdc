//! The released `Kind` enum.

use std::fmt;

use crate::resource::Resource;
pub use crate::resource::UnknownKind;

/// One of the nine kinds of release 0.1. [`Resource`] has all kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    /// core/v1 Namespace
    Namespace,
    /// core/v1 Node
    Node,
    /// core/v1 Pod
    Pod,
    /// apps/v1 ReplicaSet
    ReplicaSet,
    /// apps/v1 Deployment
    Deployment,
    /// networking.k8s.io/v1 NetworkPolicy
    NetworkPolicy,
    /// core/v1 ConfigMap
    ConfigMap,
    /// core/v1 Secret
    Secret,
    /// core/v1 Event
    Event,
}

impl Kind {
    /// Every kind, in the order in which they are best created.
    pub const ALL: [Kind; 9] = [
        Kind::Namespace,
        Kind::Node,
        Kind::ConfigMap,
        Kind::Secret,
        Kind::NetworkPolicy,
        Kind::Pod,
        Kind::ReplicaSet,
        Kind::Deployment,
        Kind::Event,
    ];

    /// See [`Resource::group`].
    pub fn group(self) -> &'static str {
        Resource::from(self).group()
    }

    /// See [`Resource::version`].
    pub fn version(self) -> &'static str {
        Resource::from(self).version()
    }

    /// See [`Resource::api_version`].
    pub fn api_version(self) -> &'static str {
        Resource::from(self).api_version()
    }

    /// See [`Resource::name`].
    pub fn name(self) -> &'static str {
        Resource::from(self).name()
    }

    /// See [`Resource::plural`].
    pub fn plural(self) -> &'static str {
        Resource::from(self).plural()
    }

    /// See [`Resource::short_names`].
    pub fn short_names(self) -> &'static [&'static str] {
        Resource::from(self).short_names()
    }

    /// See [`Resource::namespaced`].
    pub fn namespaced(self) -> bool {
        Resource::from(self).namespaced()
    }

    /// See [`Resource::qualified_plural`].
    pub fn qualified_plural(self) -> String {
        Resource::from(self).qualified_plural()
    }

    /// See [`Resource::qualified_singular`].
    pub fn qualified_singular(self) -> String {
        Resource::from(self).qualified_singular()
    }

    /// See [`Resource::from_group_kind`].
    pub fn from_group_kind(group: &str, kind: &str) -> Result<Kind, UnknownKind> {
        let unknown = |_| UnknownKind { api_version: group.to_owned(), kind: kind.to_owned() };
        Resource::from_group_kind(group, kind)?.try_into().map_err(unknown)
    }

    /// See [`Resource::from_api_version_kind`].
    pub fn from_api_version_kind(api_version: &str, kind: &str) -> Result<Kind, UnknownKind> {
        Resource::from_api_version_kind(api_version, kind)?.try_into()
    }

    /// See [`Resource::from_resource_name`].
    pub fn from_resource_name(word: &str) -> Option<Kind> {
        Resource::from_resource_name(word)?.try_into().ok()
    }
}

impl TryFrom<Resource> for Kind {
    type Error = UnknownKind;

    fn try_from(resource: Resource) -> Result<Self, UnknownKind> {
        let found = Kind::ALL.into_iter().find(|kind| Resource::from(*kind) == resource);
        found.ok_or_else(|| UnknownKind {
            api_version: resource.api_version().to_owned(),
            kind: resource.name().to_owned(),
        })
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn every_kind_is_found_by_each_of_its_names() {
        for k in Kind::ALL {
            assert_eq!(Kind::from_group_kind(k.group(), k.name()).unwrap(), k);
            assert_eq!(Kind::from_api_version_kind(k.api_version(), k.name()).unwrap(), k);
            assert_eq!(Kind::from_resource_name(k.plural()), Some(k));
            assert_eq!(Kind::from_resource_name(&k.qualified_plural()), Some(k));
            assert_eq!(Kind::from_resource_name(&k.qualified_singular()), Some(k));
            for s in k.short_names() {
                assert_eq!(Kind::from_resource_name(s), Some(k));
            }
        }
        assert_eq!(Kind::from_resource_name("pods.apps"), None);
    }

    #[test]
    fn an_unknown_kind_says_what_is_served() {
        let e = Kind::from_api_version_kind("example.com/v1", "Widget").unwrap_err();
        let text = e.to_string();
        assert!(text.starts_with("no matches for kind \"Widget\" in version \"example.com/v1\""), "{text}");
        assert!(text.contains("CustomResourceDefinition"), "{text}");
        let text = Kind::from_api_version_kind("apps/v1", "Widget").unwrap_err().to_string();
        assert!(text.contains("Deployment (apps/v1)"), "{text}");
    }
}
