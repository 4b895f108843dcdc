//! The AdmissionReview that a webhook receives, and the checks on the one that it returns.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::config::Webhook;
use super::patch::Patch;
use crate::admission::{Admission, View, random_uid};
use crate::error::Denial;
use crate::outbound::{self, Post, PostError};

/// Room for a patch in base64 that replaces the largest object.
const MAX_RESPONSE_BYTES: usize = 3 * 1024 * 1024;
const MAX_MESSAGE_BYTES: usize = 8 * 1024;
const MAX_QUOTED_CHARS: usize = 256;
const KIND: &str = "AdmissionReview";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Mutating,
    Validating,
}

impl Phase {
    /// As in the keys of audit annotations.
    pub fn name(self) -> &'static str {
        match self {
            Self::Mutating => "mutation",
            Self::Validating => "validating",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReviewVersion {
    V1,
    /// Has the same fields, but its responses need not repeat the type, the uid or the type of the patch.
    V1Beta1,
}

impl ReviewVersion {
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "v1" => Some(Self::V1),
            "v1beta1" => Some(Self::V1Beta1),
            _ => None,
        }
    }

    fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "admission.k8s.io/v1",
            Self::V1Beta1 => "admission.k8s.io/v1beta1",
        }
    }
}

/// What `failurePolicy` applies to.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("it accepts neither v1 nor v1beta1 of AdmissionReview")]
    NoVersion,
    #[error(transparent)]
    Call(#[from] PostError),
    #[error("the response is not an AdmissionReview: {}", quoted(.0))]
    Malformed(#[from] serde_json::Error),
    #[error("invalid response: {0}")]
    Invalid(&'static str),
}

/// The parser's messages quote the input.
fn quoted(error: &serde_json::Error) -> String {
    error.to_string().chars().take(MAX_QUOTED_CHARS).collect()
}

/// A well-formed response.
#[derive(Debug)]
pub(super) struct Response {
    pub denial: Option<Denial>,
    /// A JSON patch with at least one operation.
    pub patch: Option<Value>,
    pub warnings: Vec<String>,
    pub annotations: BTreeMap<String, String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Sent<'a> {
    kind: &'static str,
    api_version: &'static str,
    request: SentRequest<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SentRequest<'a> {
    uid: &'a str,
    #[serde(flatten)]
    attributes: &'a Value,
    object: &'a Value,
    old_object: &'a Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Received {
    kind: Option<String>,
    api_version: Option<String>,
    response: Option<ReceivedResponse>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReceivedResponse {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Option<Status>,
    patch: Option<Patch>,
    patch_type: Option<String>,
    warnings: Option<Vec<String>>,
    audit_annotations: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
struct Status {
    code: Option<i64>,
    reason: Option<String>,
    message: Option<String>,
    details: Option<Box<serde_json::value::RawValue>>,
}

pub(super) async fn exchange(
    admission: &Admission,
    webhook: &Webhook,
    view: &View,
    phase: Phase,
) -> Result<Response, Failure> {
    let version = webhook.review_version.ok_or(Failure::NoVersion)?;
    let uid = random_uid().to_string();
    let request =
        SentRequest { uid: &uid, attributes: &view.request, object: &view.object, old_object: &view.old_object };
    let body = serde_json::to_vec(&Sent { kind: KIND, api_version: version.api_version(), request })?.into();
    let post =
        Post { endpoint: &webhook.endpoint, body, timeout: webhook.timeout, max_response_bytes: MAX_RESPONSE_BYTES };
    let received: Received = serde_json::from_slice(&outbound::send(admission.webhook_client(), post).await?)?;

    let response = received.response.ok_or(Failure::Invalid("it has no response field"))?;
    let patch = response.patch.filter(|patch| !patch.is_empty());
    if version == ReviewVersion::V1 {
        if received.kind.as_deref() != Some(KIND) || received.api_version.as_deref() != Some(version.api_version()) {
            return Err(Failure::Invalid("its apiVersion and kind must be admission.k8s.io/v1 and AdmissionReview"));
        }
        if response.uid.as_deref() != Some(&uid) {
            return Err(Failure::Invalid("response.uid is not that of the request"));
        }
        check_patch_type(phase, patch.is_some(), response.patch_type.as_deref())?;
    }
    let allowed = response.allowed == Some(true);
    let patch = match patch {
        Some(patch) if allowed && phase == Phase::Mutating => {
            patch.operations().map_err(|_| Failure::Invalid("response.patch is not a JSON patch"))?
        }
        _ => None,
    };
    Ok(Response {
        denial: (!allowed).then(|| denial(&webhook.name, response.status.unwrap_or_default())),
        patch,
        warnings: response.warnings.unwrap_or_default(),
        annotations: response.audit_annotations.unwrap_or_default(),
    })
}

fn check_patch_type(phase: Phase, has_patch: bool, patch_type: Option<&str>) -> Result<(), Failure> {
    match (phase, has_patch, patch_type) {
        (_, false, None) | (Phase::Mutating, true, Some("JSONPatch")) => Ok(()),
        (Phase::Validating, _, _) => Err(Failure::Invalid("a validating webhook may not return a patch")),
        (Phase::Mutating, true, _) => Err(Failure::Invalid("response.patchType must be JSONPatch")),
        (Phase::Mutating, false, _) => Err(Failure::Invalid("it has response.patchType but no response.patch")),
    }
}

fn denial(webhook: &str, status: Status) -> Denial {
    let mut reason = status.reason.unwrap_or_default();
    reason.truncate(reason.floor_char_boundary(MAX_MESSAGE_BYTES));
    let why = status.message.as_deref().filter(|message| !message.is_empty()).unwrap_or(&reason);
    let message = match &why[..why.floor_char_boundary(MAX_MESSAGE_BYTES)] {
        "" => format!("admission webhook {webhook:?} denied the request without explanation"),
        why => format!("admission webhook {webhook:?} denied the request: {why}"),
    };
    let code = status.code.and_then(|code| u16::try_from(code).ok()).filter(|code| (400..600).contains(code));
    let details = status.details.filter(|details| details.get().len() <= 4 * MAX_MESSAGE_BYTES);
    let details = details.and_then(|details| serde_json::from_str(details.get()).ok()).filter(Value::is_object);
    Denial { code: code.unwrap_or(400), reason, message, details: details.unwrap_or_default() }
}
