//! The `discovery.k8s.io` API group.

mod endpoint_slice;
