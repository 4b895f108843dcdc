//! The `scheduling.k8s.io` API group.

pub(crate) mod priority_class;
