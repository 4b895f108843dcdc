//! `describe secret`: the sizes of the values, never the values.

use serde_json::Value;

use super::{Description, generic};

pub fn describe(secret: &Value, out: &mut Description<'_>) {
    out.field("Type", generic::plain(&secret["type"]));
    out.body = "Data:\n".to_owned();
    for (key, value) in secret["data"].as_object().into_iter().flatten() {
        let bytes = value.as_str().unwrap_or_default().trim_end_matches('=').len() * 3 / 4;
        out.body.push_str(&format!("  {key}:  {bytes} bytes\n"));
    }
}
