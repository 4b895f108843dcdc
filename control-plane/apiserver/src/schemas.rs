//! The JSON schemas of the built-in kinds, from `k8s-openapi`.

use schemars::SchemaGenerator;
use trellis_model::Resource;

/// The types that have the schemas of the built-in kinds, by group and version.
mod api {
    pub use k8s_openapi::api::*;
    pub use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions;
    pub use k8s_openapi::kube_aggregator::pkg::apis::apiregistration;

    pub mod admissionregistration {
        pub mod v1 {
            pub use k8s_openapi::api::admissionregistration::v1::*;
            pub use k8s_openapi::api::admissionregistration::v1beta1::{
                MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding,
            };
        }
    }
}

/// Defines a type and returns a reference to it.
pub type Define = fn(&mut SchemaGenerator) -> schemars::Schema;

macro_rules! definitions {
    ($($group:ident::$version:ident::$name:ident,)*) => {
        /// The schema of a built-in kind; `None` for a custom one.
        pub fn builtin(kind: Resource) -> Option<Define> {
            match kind {
                $(Resource::$name => Some(SchemaGenerator::subschema_for::<api::$group::$version::$name>),)*
                _ => None,
            }
        }
    };
}
trellis_model::with_builtin_kinds!(definitions);
