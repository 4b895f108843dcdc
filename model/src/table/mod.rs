//! Cells that the tables of several kinds share, formatted as kubectl formats them.

pub mod age;
pub mod pod_status;

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector as K8sSelector, ObjectMeta};

use crate::selector::LabelSelector;

/// The cell for an absent value.
pub const NONE: &str = "<none>";
/// The cell for an option that is not set.
pub(crate) const UNSET: &str = "<unset>";

/// The NAME cell.
pub fn name(meta: &ObjectMeta) -> String {
    text(&meta.name)
}

/// The AGE cell.
pub(crate) fn age_of(meta: &ObjectMeta, now: Timestamp) -> String {
    elapsed(meta.creation_timestamp.as_ref().map(|t| t.0), now)
}

/// The time since `then`, or `<unknown>`.
pub fn elapsed(then: Option<Timestamp>, now: Timestamp) -> String {
    then.map_or_else(|| "<unknown>".to_owned(), |then| age::human(now.as_second() - then.as_second()))
}

/// The text, or an empty cell.
pub fn text(value: &Option<String>) -> String {
    value.clone().unwrap_or_default()
}

/// The text, or `<none>` if it is empty.
pub(crate) fn or_none(value: String) -> String {
    if value.is_empty() { NONE.to_owned() } else { value }
}

/// The first three items and the number of the others, or `<unset>`.
pub(crate) fn abbreviated(items: &[String]) -> String {
    const SHOWN: usize = 3;
    match items.len() {
        0 => "<unset>".to_owned(),
        1..=SHOWN => items.join(","),
        all => format!("{} + {} more...", items[..SHOWN].join(","), all - SHOWN),
    }
}

/// `RWO,ROX`
pub fn access_modes(modes: Option<&[String]>) -> String {
    let short =
        [("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];
    let present = short.into_iter().filter(|(long, _)| modes.unwrap_or_default().iter().any(|mode| mode == long));
    present.map(|(_, short)| short).collect::<Vec<_>>().join(",")
}

/// A label selector in the syntax of `-l`.
pub fn selector(selector: &K8sSelector) -> String {
    LabelSelector::from_k8s(selector).map_or_else(|_| "<error>".to_owned(), |s| or_none(s.to_string()))
}

/// `a=b,c=d`, or `<none>`.
pub fn labels(labels: Option<&BTreeMap<String, String>>) -> String {
    or_none(labels.into_iter().flatten().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(","))
}

/// The CONTAINERS and IMAGES cells of a workload.
pub fn containers(template: Option<&PodTemplateSpec>) -> [String; 2] {
    let all = || template.and_then(|t| t.spec.as_ref()).into_iter().flat_map(|spec| &spec.containers);
    let names: Vec<&str> = all().map(|c| c.name.as_str()).collect();
    let images: Vec<&str> = all().map(|c| c.image.as_deref().unwrap_or_default()).collect();
    [names.join(","), images.join(",")]
}
