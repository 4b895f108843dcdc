//! `describe quota`: usage next to each limit.

use serde_json::Value;

use super::Description;
use super::generic::plain;

pub fn describe(quota: &Value, out: &mut Description<'_>) {
    for (name, hard) in quota["spec"]["hard"].as_object().into_iter().flatten() {
        out.field(name, format!("{} of {}", quota["status"]["used"][name].as_str().unwrap_or("?"), plain(hard)));
    }
}
