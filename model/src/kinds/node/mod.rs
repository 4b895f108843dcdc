//! The `node.k8s.io` API group.

mod runtime_class;
