//! netd with real packets between network namespaces.
#![allow(clippy::unwrap_used, missing_docs)]

mod drift;
mod foreign;
mod masquerade;
mod node;
mod other_software;
mod pod_namespace;
mod process;
mod restarts;
mod services;
mod short_path;
mod support;
