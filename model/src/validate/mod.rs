//! Validation rules that several kinds share: metadata, the Pod spec, workloads. Each kind's own are in its strategy.
//! Rules and messages follow Kubernetes 1.37, and all problems of a defaulted object are reported at once.

mod addresses;
pub(crate) mod claim;
pub(crate) mod common;
pub(crate) mod config;
mod container;
pub(crate) mod csi;
mod dns;
pub(crate) mod endpoints;
mod env;
pub(crate) mod ephemeral;
pub(crate) mod meta;
mod os;
pub(crate) mod pod;
pub(crate) mod pod_status;
pub(crate) mod pod_update;
mod probe;
pub(crate) mod resize;
mod scheduling;
mod security;
pub(crate) mod volume;
pub(crate) mod webhook;
pub(crate) mod workload;

use std::collections::BTreeMap;

pub use addresses::ambiguous_addresses;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as K8sQuantity;
pub use security::dotted as dotted_sysctl;
use serde::Serialize;
use serde_json::Value;

use crate::Quantity;
use crate::field::{FieldError, Path};

/// Kubernetes' message for a change to an immutable field.
pub(crate) const IMMUTABLE: &str = "field is immutable";
/// The effects that a taint can have.
pub(crate) const TAINT_EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "PreferNoSchedule"];

/// Adds one Invalid error per complaint.
pub(crate) fn complain(out: &mut Vec<FieldError>, path: &Path, value: &str, complaints: Vec<String>) {
    out.extend(complaints.into_iter().map(|m| FieldError::invalid(path, value, &m)));
}

/// Refuses a value outside of the supported ones; absent passes.
pub(crate) fn one_of(out: &mut Vec<FieldError>, path: &Path, value: Option<&str>, supported: &[&str]) {
    if let Some(v) = value
        && !supported.contains(&v)
    {
        out.push(FieldError::not_supported(path, v, supported));
    }
}

/// Refuses a negative number; absent passes.
pub(crate) fn not_negative(out: &mut Vec<FieldError>, path: &Path, value: Option<i64>) {
    common::within(out, path, value, 0.., "must be greater than or equal to 0");
}

/// Refuses what is no port number.
pub(crate) fn port_number(out: &mut Vec<FieldError>, path: &Path, value: i32) {
    common::within(out, path, Some(value), 1..=65535, "must be between 1 and 65535, inclusive");
}

/// The amounts in a map that are valid and not negative. The others are reported.
pub(crate) fn quantities<'a>(
    map: Option<&'a BTreeMap<String, K8sQuantity>>,
    path: &Path,
    out: &mut Vec<FieldError>,
) -> BTreeMap<&'a str, Quantity> {
    let mut valid = BTreeMap::new();
    for (name, text) in map.into_iter().flatten() {
        let why = match Quantity::try_from(text) {
            Ok(amount) if amount.is_negative() => "must be greater than or equal to 0".to_owned(),
            Ok(amount) => {
                valid.insert(name.as_str(), amount);
                continue;
            }
            Err(error) => error.to_string(),
        };
        out.push(FieldError::invalid(&path.key(name), text.0.as_str(), &why));
    }
    valid
}

/// The value as JSON, for messages.
pub(crate) fn shown<T: Serialize>(value: &T) -> Value {
    serde_json::to_value(value).unwrap_or_default()
}

#[cfg(test)]
mod refusals_tests;
#[cfg(test)]
mod tests;
