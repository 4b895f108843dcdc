//! Checks of single fields and lists.

use std::collections::BTreeSet;
use std::ops::RangeBounds;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use serde::Serialize;
use serde_json::Value;

use super::{IMMUTABLE, complain, not_negative, one_of, shown};
use crate::field::{FieldError, Path};
use crate::names;

/// The values of a condition's `status`.
pub(crate) const CONDITION_STATUSES: &[&str] = &["False", "True", "Unknown"];

/// The items of an optional list, each with its path.
pub(crate) fn each<'a, T>(list: &'a Option<Vec<T>>, path: &Path) -> impl Iterator<Item = (&'a T, Path)> + use<'a, T> {
    let path = path.clone();
    list.iter().flatten().enumerate().map(move |(i, item)| (item, path.index(i)))
}

/// Refuses blank text.
pub(crate) fn required(out: &mut Vec<FieldError>, path: &Path, value: &str) {
    if value.trim().is_empty() {
        out.push(FieldError::required(path, ""));
    }
}

/// Refuses empty text. Unlike with [`required`], white space passes.
pub(crate) fn not_empty(out: &mut Vec<FieldError>, path: &Path, value: &str) {
    if value.is_empty() {
        out.push(FieldError::required(path, ""));
    }
}

/// Refuses a name that fails `check`; absent passes.
pub(crate) fn valid_name(out: &mut Vec<FieldError>, path: &Path, name: Option<&str>, check: fn(&str) -> Vec<String>) {
    if let Some(name) = name {
        complain(out, path, name, check(name));
    }
}

/// Like [`valid_name`], for a field in which an empty name means none.
pub(crate) fn name_or_empty(
    out: &mut Vec<FieldError>,
    path: &Path,
    name: Option<&str>,
    check: fn(&str) -> Vec<String>,
) {
    valid_name(out, path, name.filter(|name| !name.is_empty()), check);
}

/// Refuses a name that is empty or fails `check`.
pub(crate) fn required_name(out: &mut Vec<FieldError>, path: &Path, name: &str, check: fn(&str) -> Vec<String>) {
    if name.is_empty() {
        out.push(FieldError::required(path, ""));
    } else {
        complain(out, path, name, check(name));
    }
}

/// Refuses a value that is empty or not supported.
pub(crate) fn required_one_of(out: &mut Vec<FieldError>, path: &Path, value: &str, supported: &[&str]) {
    if value.is_empty() {
        out.push(FieldError::required(path, ""));
    } else {
        one_of(out, path, Some(value), supported);
    }
}

/// Refuses a number outside of `range`; absent passes.
pub(crate) fn within<T, R>(out: &mut Vec<FieldError>, path: &Path, value: Option<T>, range: R, why: &str)
where
    T: PartialOrd + Into<Value>,
    R: RangeBounds<T>,
{
    if let Some(value) = value.filter(|value| !range.contains(value)) {
        out.push(FieldError::invalid(path, value, why));
    }
}

pub(crate) fn immutable<T: PartialEq + Serialize>(out: &mut Vec<FieldError>, path: &Path, new: &T, old: &T) {
    if !crate::semantically_equal(new, old) {
        out.push(FieldError::invalid(path, shown(new), IMMUTABLE));
    }
}

pub(crate) fn at_most(out: &mut Vec<FieldError>, path: &Path, length: usize, max: usize) {
    if length > max {
        out.push(FieldError::too_many(path, length, max));
    }
}

pub(crate) fn at_most_bytes(out: &mut Vec<FieldError>, path: &Path, bytes: usize, max: usize) {
    if bytes > max {
        out.push(FieldError::too_long(path, max));
    }
}

/// Refuses each field below `path` whose flag is true.
pub(crate) fn forbid(out: &mut Vec<FieldError>, path: &Path, fields: &[(&str, bool)], why: &str) {
    for (field, _) in fields.iter().filter(|(_, is_refused)| *is_refused) {
        out.push(FieldError::forbidden(&path.child(field), why));
    }
}

/// Refuses repeated keys in a list. `field` is the key's name in an item, or empty if the items are the keys.
pub(crate) fn unique<'a>(
    out: &mut Vec<FieldError>,
    list: &Path,
    field: &str,
    keys: impl IntoIterator<Item = &'a String>,
) {
    let mut seen = BTreeSet::new();
    for (i, key) in keys.into_iter().enumerate() {
        if !seen.insert(key) {
            let path = if field.is_empty() { list.index(i) } else { list.index(i).child(field) };
            out.push(FieldError::duplicate(&path, key.as_str()));
        }
    }
}

/// Refuses a list that is empty, or that has other items beside `*`. `items` names them in the message.
pub(crate) fn wildcard_or_list(out: &mut Vec<FieldError>, path: &Path, list: &[String], items: &str) {
    if list.is_empty() {
        out.push(FieldError::required(path, ""));
    } else if list.len() > 1 && list.iter().any(|item| item == "*") {
        out.push(FieldError::invalid(path, list, &format!("if '*' is present, must not specify other {items}")));
    }
}

/// The syntax of the name of a CSI or device driver.
pub(crate) fn check_driver_name(name: &str) -> Vec<String> {
    let mut problems = names::check_dns1123_subdomain(&name.to_ascii_lowercase());
    if name.len() > names::LABEL_MAX_BYTES {
        problems.push(format!("must be no more than {} bytes", names::LABEL_MAX_BYTES));
    }
    problems
}

/// Rules for `status.conditions` of the standard type.
pub(crate) fn conditions(list: &Option<Vec<Condition>>, out: &mut Vec<FieldError>) {
    const MAX_MESSAGE_BYTES: usize = 32 * 1024;
    let path = Path::new("status.conditions");
    unique(out, &path, "type", list.iter().flatten().map(|condition| &condition.type_));
    for (condition, path) in each(list, &path) {
        required_name(out, &path.child("type"), &condition.type_, names::check_qualified_name);
        one_of(out, &path.child("status"), Some(&condition.status), CONDITION_STATUSES);
        not_negative(out, &path.child("observedGeneration"), condition.observed_generation);
        required(out, &path.child("reason"), &condition.reason);
        at_most_bytes(out, &path.child("message"), condition.message.len(), MAX_MESSAGE_BYTES);
    }
}
