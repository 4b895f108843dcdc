//! The `networking.k8s.io` API group.

mod network_policy;
