//! LimitRange. An admission plugin applies it.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem};

use crate::Quantity;
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;
use crate::validate::{one_of, quantities};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("CREATED AT")];

impl Strategy for LimitRange {
    const INFO: ResourceInfo =
        ResourceInfo { short_names: &["limits"], ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS) };

    /// For containers, the default limit falls back on the maximum, and the default request on that or the minimum.
    fn set_defaults(&mut self) {
        for item in self.spec.get_or_insert_default().limits.iter_mut().filter(|item| item.type_ == "Container") {
            for (name, max) in item.max.iter().flatten() {
                item.default.get_or_insert_default().entry(name.clone()).or_insert_with(|| max.clone());
            }
            for (name, amount) in item.default.iter().chain(&item.min).flatten() {
                item.default_request.get_or_insert_default().entry(name.clone()).or_insert_with(|| amount.clone());
            }
        }
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        let mut types = BTreeSet::new();
        for (i, item) in self.spec.iter().flat_map(|spec| &spec.limits).enumerate() {
            let path = Path::new("spec.limits").index(i);
            if !types.insert(&item.type_) {
                out.push(FieldError::duplicate(&path.child("type"), item.type_.as_str()));
            }
            validate_item(item, &path, out);
        }
    }

    fn row(&self, _: Timestamp) -> Vec<String> {
        let created = self.metadata.creation_timestamp.as_ref().map(|time| time.0.to_string());
        vec![table::name(&self.metadata), created.unwrap_or_default()]
    }
}

fn is_resource_name(name: &str) -> bool {
    let is_standard =
        matches!(name, "cpu" | "memory" | "ephemeral-storage" | "storage") || name.starts_with("hugepages-");
    (is_standard || name.contains('/')) && crate::names::check_qualified_name(name).is_empty()
}

fn validate_item(item: &LimitRangeItem, path: &Path, out: &mut Vec<FieldError>) {
    one_of(out, &path.child("type"), Some(&item.type_), &["Container", "PersistentVolumeClaim", "Pod"]);
    // In ascending order.
    let bounds =
        [("min", &item.min), ("defaultRequest", &item.default_request), ("default", &item.default), ("max", &item.max)];
    for (field, amounts) in bounds.into_iter().chain([("maxLimitRequestRatio", &item.max_limit_request_ratio)]) {
        for name in amounts.iter().flat_map(|amounts| amounts.keys()).filter(|name| !is_resource_name(name)) {
            let why = "must be a standard resource type or fully qualified";
            out.push(FieldError::invalid(&path.child(field).key(name), name.as_str(), why));
        }
    }
    let bounds = bounds.map(|(field, amounts)| (field, quantities(amounts.as_ref(), &path.child(field), out)));
    for (i, (field, amounts)) in bounds.iter().enumerate() {
        if item.type_ == "Pod" && field.starts_with("default") && !amounts.is_empty() {
            out.push(FieldError::forbidden(&path.child(field), "may not be specified when `type` is 'Pod'"));
        }
        for (name, low) in amounts {
            let above = bounds[i + 1..].iter().filter_map(|(field, amounts)| Some((field, amounts.get(name)?)));
            for (other, high) in above.filter(|(_, high)| low > *high) {
                let why = format!("{field} value {low} is greater than {other} value {high}");
                out.push(FieldError::invalid(&path.child(field).key(name), low.to_string(), &why));
            }
        }
    }
    let ratios = path.child("maxLimitRequestRatio");
    for (name, ratio) in quantities(item.max_limit_request_ratio.as_ref(), &ratios, out) {
        if ratio < Quantity::from_units(1) {
            out.push(FieldError::invalid(
                &ratios.key(name),
                ratio.to_string(),
                &format!("ratio {ratio} is less than 1"),
            ));
        }
    }
}
