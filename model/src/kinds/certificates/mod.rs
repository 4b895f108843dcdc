//! The `certificates.k8s.io` API group.

mod certificate_signing_request;
