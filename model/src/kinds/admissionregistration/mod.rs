//! The `admissionregistration.k8s.io` API group. CEL expressions are compiled by admission plugins, not here.

mod bindings;
mod matching;
mod policies;
mod webhooks;

use serde_json::Value;

use crate::resource::{Column, ResourceInfo, Scope};

const FAILURE_POLICIES: &[&str] = &["Fail", "Ignore"];
const REINVOCATION_POLICIES: &[&str] = &["IfNeeded", "Never"];

const fn info(columns: &'static [Column]) -> ResourceInfo {
    ResourceInfo {
        categories: &["api-extensions"],
        has_generation: true,
        ..ResourceInfo::new(Scope::Cluster, 3, columns)
    }
}

/// The mutating policies have the same fields in both versions.
fn convert_v1beta1(manifest: &mut Value) {
    if manifest["apiVersion"] == "admissionregistration.k8s.io/v1beta1" {
        manifest["apiVersion"] = "admissionregistration.k8s.io/v1".into();
    }
}
