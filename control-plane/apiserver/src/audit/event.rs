//! What is known about one request, and its events in Kubernetes' format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trellis_model::k8s_openapi::jiff::Timestamp;

use super::policy::{API_VERSION, Decision, Level, Stage};
use super::{Auditor, Source};
use crate::auth::UserInfo;
use crate::body::yaml_to_json;

/// A larger body is left out.
const MAX_BODY_BYTES: usize = 256 * 1024;
/// Of each text that the client chooses: the URI, the user agent, names and messages.
const MAX_TEXT_BYTES: usize = 4096;
const MAX_ANNOTATIONS: usize = 64;
const TRUNCATED: &str = "audit.k8s.io/truncated";
/// Kinds that hold a credential.
const SENSITIVE_KINDS: [&str; 4] = ["Secret", "SecretList", "TokenRequest", "TokenReview"];

/// What a request asks for.
#[derive(Debug, Clone, Default)]
pub struct Attributes {
    /// A Kubernetes verb, or the HTTP method in lower case if there is no `object`.
    pub verb: String,
    /// The path and query.
    pub uri: String,
    /// `None` for paths that name no resource.
    pub object: Option<ObjectRef>,
}

impl Attributes {
    pub(super) fn path(&self) -> &str {
        self.uri.split('?').next().unwrap_or_default()
    }
}

/// The resource that a request names. Absent parts are empty.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs)]
pub struct ObjectRef {
    pub resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subresource: String,
}

impl ObjectRef {
    fn holds_credentials(&self) -> bool {
        matches!(
            (&*self.api_group, &*self.resource, &*self.subresource),
            ("", "secrets", _) | ("", "serviceaccounts", "token") | ("authentication.k8s.io", "tokenreviews", _)
        )
    }
}

/// How a request ended.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Outcome {
    /// The HTTP status, or its equivalent for gRPC.
    pub code: u16,
    /// Kubernetes' reason for a failure.
    pub reason: String,
    /// The error message.
    pub message: String,
}

/// The events of one request. `ResponseComplete` is logged when it is dropped, if not before.
pub(super) struct Record {
    pub auditor: Auditor,
    pub id: String,
    pub source: Source,
    pub request: Attributes,
    /// `None` until the request is authenticated.
    pub user: Option<UserInfo>,
    pub impersonated: Option<UserInfo>,
    received: Timestamp,
    phase: Phase,
    outcome: Option<Outcome>,
    request_object: Option<Value>,
    response_object: Option<Value>,
    annotations: BTreeMap<String, String>,
}

enum Phase {
    /// The user or the attributes may still change.
    Undecided,
    Logging(Decision),
    /// It is complete, or the policy does not log it.
    Closed,
}

fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

fn micro_time(time: Timestamp) -> String {
    format!("{time:.6}")
}

impl Record {
    pub fn new(auditor: Auditor, source: Source, request: Attributes) -> Self {
        Self {
            auditor,
            id: uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string(),
            source,
            request,
            user: None,
            impersonated: None,
            received: Timestamp::now(),
            phase: Phase::Undecided,
            outcome: None,
            request_object: None,
            response_object: None,
            annotations: BTreeMap::new(),
        }
    }

    pub fn is_undecided(&self) -> bool {
        matches!(self.phase, Phase::Undecided)
    }

    pub fn level(&self) -> Level {
        if let Phase::Logging(decision) = &self.phase { decision.level } else { Level::None }
    }

    fn holds_credentials(&self) -> bool {
        self.request.object.as_ref().is_some_and(ObjectRef::holds_credentials)
    }

    /// Applies the policy and logs `RequestReceived`, once. As in Kubernetes, the policy sees the impersonator.
    pub fn start(&mut self) {
        if !self.is_undecided() {
            return;
        }
        let nobody = UserInfo::default();
        let Some(mut decision) = self.auditor.0.policy.evaluate(self.user.as_ref().unwrap_or(&nobody), &self.request)
        else {
            self.phase = Phase::Closed;
            return;
        };
        if self.holds_credentials() {
            decision.level = Level::Metadata;
        }
        self.phase = Phase::Logging(decision);
        self.log(Stage::RequestReceived);
    }

    pub fn annotate(&mut self, key: &str, value: &str) {
        if self.level() > Level::None && self.annotations.len() < MAX_ANNOTATIONS {
            self.annotations.entry(cut(key).to_owned()).or_insert_with(|| cut(value).to_owned());
        }
    }

    pub(crate) fn set_request_body(&mut self, body: &[u8]) {
        self.learn_name(body);
        if self.level() >= Level::Request && self.request_object.is_none() {
            self.request_object = self.loggable(body);
        }
    }

    pub(crate) fn set_response_body(&mut self, body: &[u8]) {
        self.learn_name(body);
        if self.level() >= Level::RequestResponse {
            self.response_object = self.loggable(body);
        }
    }

    /// The name of a new object is in the request's body, or in the response's if it is generated.
    fn learn_name(&mut self, body: &[u8]) {
        #[derive(Deserialize)]
        struct Object {
            metadata: Metadata,
        }
        #[derive(Deserialize)]
        struct Metadata {
            name: String,
        }
        let creates = self.level() > Level::None && self.request.verb == "create";
        if let Some(object) = self.request.object.as_mut().filter(|object| creates && object.name.is_empty())
            && let Ok(Object { metadata }) = serde_json::from_slice(body)
        {
            object.name = metadata.name;
        }
    }

    fn loggable(&mut self, body: &[u8]) -> Option<Value> {
        if body.len() > MAX_BODY_BYTES {
            self.annotate(TRUNCATED, "true");
            return None;
        }
        // An apply patch may be YAML.
        let parsed = serde_json::from_slice(body).ok();
        let mut value: Value = parsed.or_else(|| serde_json::from_slice(&yaml_to_json(body).ok()?).ok())?;
        // A Secret that was sent to the path of another kind, by itself or in a list.
        let is_sensitive = |object: &Value| object["kind"].as_str().is_some_and(|kind| SENSITIVE_KINDS.contains(&kind));
        let items = value["items"].as_array().map(Vec::as_slice).unwrap_or_default();
        if !(value.is_object() || value.is_array()) || is_sensitive(&value) || items.iter().any(is_sensitive) {
            return None;
        }
        if matches!(&self.phase, Phase::Logging(decision) if decision.omit_managed_fields) {
            let strip = |object: &mut Value| {
                if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                    metadata.shift_remove("managedFields");
                }
            };
            strip(&mut value);
            value.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten().for_each(strip);
        }
        Some(value)
    }

    /// Keeps the first outcome, which for a failure has the message.
    pub(crate) fn set_outcome(&mut self, outcome: Outcome) {
        self.outcome.get_or_insert(outcome);
    }

    pub fn complete(&mut self) {
        self.start();
        if self.outcome.is_none() {
            let message = "the client closed the connection before the response; a write may have taken effect".into();
            // The code that proxies log for this.
            self.outcome = Some(Outcome { code: 499, reason: String::new(), message });
        }
        self.log(Stage::ResponseComplete);
        (self.phase, self.request_object, self.response_object) = (Phase::Closed, None, None);
    }

    pub fn log(&self, stage: Stage) {
        let Phase::Logging(decision) = &self.phase else { return };
        if decision.omit_stages.contains(&stage) {
            return;
        }
        let mut event = json!({"kind": "Event", "apiVersion": API_VERSION, "level": decision.level, "auditID": self.id,
            "stage": stage, "requestURI": cut(&self.request.uri), "verb": cut(&self.request.verb),
            "user": self.user.as_ref().map_or_else(|| json!({}), UserInfo::to_json)});
        let object = self.request.object.as_ref().map(|object| {
            let mut object = json!(object);
            for field in object.as_object_mut().into_iter().flat_map(serde_json::Map::values_mut) {
                *field = cut(field.as_str().unwrap_or_default()).into();
            }
            object
        });
        let optional = [
            ("impersonatedUser", self.impersonated.as_ref().map(UserInfo::to_json)),
            ("sourceIPs", self.source.ip.map(|ip| json!([ip]))),
            ("userAgent", Some(cut(&self.source.user_agent)).filter(|agent| !agent.is_empty()).map(Value::from)),
            ("objectRef", object),
            ("responseStatus", self.status().filter(|_| stage != Stage::RequestReceived)),
            ("requestObject", self.request_object.clone()),
            ("responseObject", self.response_object.clone()),
            ("requestReceivedTimestamp", Some(micro_time(self.received).into())),
            ("stageTimestamp", Some(micro_time(Timestamp::now()).into())),
            ("annotations", (!self.annotations.is_empty()).then(|| json!(self.annotations))),
        ];
        for (field, value) in optional {
            if let Some(value) = value {
                event[field] = value;
            }
        }
        if let Ok(mut line) = serde_json::to_vec(&event) {
            line.push(b'\n');
            self.auditor.0.log.send(line);
        }
    }

    fn status(&self) -> Option<Value> {
        let Outcome { code, reason, message } = self.outcome.as_ref()?;
        let mut status = json!({"metadata": {}, "code": code});
        if *code >= 400 {
            status["status"] = "Failure".into();
            if !reason.is_empty() {
                status["reason"] = reason.as_str().into();
            }
            // A validation error or a webhook may quote the Secret.
            if !message.is_empty() && (!self.holds_credentials() || self.user.is_none()) {
                status["message"] = cut(message).into();
            }
        }
        Some(status)
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        self.complete();
    }
}
