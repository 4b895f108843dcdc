//! The `networking.k8s.io` API group.

mod ingress;
mod ingress_class;
mod network_policy;
