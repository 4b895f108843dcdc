//! `events.k8s.io/v1`: the core Events under other field names.

use bytes::Bytes;
use serde_json::Value;
use trellis_apiserver::ops::ApiError;
use trellis_model::Resource;
use trellis_model::field::{FieldError, Path};

use super::route::Verb;
use super::{Error, Request, Result};

pub(super) const GROUP: &str = "events.k8s.io";
pub(super) const API_VERSION: &str = "events.k8s.io/v1";

/// Each field's name in this group and in the core group.
const RENAMED: [[&str; 2]; 7] = [
    ["regarding", "involvedObject"],
    ["note", "message"],
    ["reportingController", "reportingComponent"],
    ["deprecatedSource", "source"],
    ["deprecatedCount", "count"],
    ["deprecatedFirstTimestamp", "firstTimestamp"],
    ["deprecatedLastTimestamp", "lastTimestamp"],
];

/// Swaps the name at the start of `text`. A core name in a request thereby becomes an unknown field.
fn swap(text: &str) -> String {
    let (name, rest) = text.split_at(text.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(text.len()));
    let other = RENAMED.iter().find(|pair| pair.contains(&name)).and_then(|pair| pair.iter().find(|n| **n != name));
    format!("{}{rest}", other.copied().unwrap_or(name))
}

/// Converts an Event or a patch of one, in either direction.
pub(super) fn convert(document: Value) -> Value {
    match document {
        Value::Object(fields) => {
            let field = |(name, value): (String, Value)| match (name.as_str(), value.as_str()) {
                ("apiVersion", Some(API_VERSION)) => (name, "v1".into()),
                ("apiVersion", Some("v1")) => (name, API_VERSION.into()),
                _ => (swap(&name), value),
            };
            // Only the core group writes these fields when they are empty.
            let is_core = fields.get("apiVersion").is_some_and(|version| version == "v1");
            let is_shown = |(name, value): &(String, Value)| !(is_core && name.starts_with("reporting") && value == "");
            Value::Object(fields.into_iter().filter(is_shown).map(field).collect())
        }
        Value::Array(mut operations) => {
            for (name, value) in operations.iter_mut().filter_map(Value::as_object_mut).flatten() {
                if let ("path" | "from", Some(pointer)) =
                    (name.as_str(), value.as_str().and_then(|p| p.strip_prefix('/')))
                {
                    *value = format!("/{}", swap(pointer)).into();
                }
            }
            Value::Array(operations)
        }
        other => other,
    }
}

/// A stored Event as this group presents it.
pub(super) fn from_core(json: &[u8]) -> serde_json::Result<Bytes> {
    Ok(convert(serde_json::from_slice(json)?).to_string().into())
}

/// Rewrites the field selector and the body of a request to the core group.
pub(super) async fn to_core(mut request: Request, verb: Verb) -> Result<Request> {
    request.query.rewrite("fieldSelector", |terms| terms.split(',').map(swap).collect::<Vec<_>>().join(","));
    let Some(json) = request.json_to_convert(verb).await? else { return Ok(request) };
    let document =
        serde_json::from_slice(&json).map_err(|e| Error::bad_request(format!("the body is not JSON: {e}")))?;
    if verb == Verb::Create {
        check_new(&document)?;
    }
    request.set_body(convert(document).to_string().into());
    Ok(request)
}

/// This group requires more fields than the core group.
fn check_new(event: &Value) -> std::result::Result<(), ApiError> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let required = ["eventTime", "reportingController", "reportingInstance", "action", "reason"];
    let missing = required.into_iter().filter(|name| text(&event[name]).is_empty());
    let mut causes: Vec<FieldError> = missing.map(|name| FieldError::required(&Path::new(name), "")).collect();
    if event["type"] != "Normal" && event["type"] != "Warning" {
        causes.push(FieldError::not_supported(&Path::new("type"), &text(&event["type"]), &["Normal", "Warning"]));
    }
    ApiError::refuse_invalid(Resource::Event, &text(&event["metadata"]["name"]), causes)
}
