//! The subject of an operation.

use std::fmt;

use trellis_model::Resource;
use trellis_store::Key;

use crate::encode;
use crate::error::ApiError;

/// Which object, or which objects of a kind, an operation is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The kind.
    pub kind: Resource,
    /// Empty: all namespaces, or the kind is cluster-scoped.
    pub namespace: String,
    /// Empty: all, or not known yet.
    pub name: String,
}

impl Target {
    /// Checks that the namespace fits the kind.
    pub fn new(kind: Resource, namespace: impl Into<String>, name: impl Into<String>) -> Self {
        let namespace = if kind.namespaced() { namespace.into() } else { String::new() };
        Self { kind, namespace, name: name.into() }
    }

    /// The store's key.
    pub fn key(&self) -> Key {
        encode::key_of(self.kind, &self.namespace, &self.name)
    }

    pub(crate) fn group_kind(&self) -> (&'static str, &'static str) {
        (self.kind.group(), self.kind.name())
    }

    /// It must name one object.
    pub(crate) fn one(&self) -> Result<(), ApiError> {
        let kind = self.kind;
        if self.name.is_empty() {
            return Err(ApiError::BadRequest(format!("the name of the {kind} is missing")));
        }
        if kind.namespaced() && self.namespace.is_empty() {
            let name = &self.name;
            let message = format!("the namespace of the {kind} {name:?} is missing");
            return Err(ApiError::BadRequest(message));
        }
        Ok(())
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, namespace, name } = self;
        match (namespace.as_str(), name.as_str()) {
            (_, "") => write!(f, "the {kind}"),
            ("", name) => write!(f, "{kind} {name}"),
            (namespace, name) => write!(f, "{kind} {namespace}/{name}"),
        }
    }
}
