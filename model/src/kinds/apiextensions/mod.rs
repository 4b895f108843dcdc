//! The `apiextensions.k8s.io` API group.

pub(crate) mod custom_resource_definition;
