//! Failures as `Status` objects. Clients act on the code, the reason and the causes.

use std::borrow::Cow;

use axum::response::IntoResponse;
use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use tonic::Code;
use trellis_apiserver::ops::{ApiError, WriteOptions, fitting};
use trellis_base::agents::AgentError;
use trellis_model::FieldError;

use super::protobuf::encode::EncodeError;
use super::{Response, response};
use crate::status::agent_status;

/// Messages can quote the request, so they are truncated.
const MAX_MESSAGE_BYTES: usize = 32 * 1024;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// A failed request.
#[derive(Debug)]
pub(crate) struct Error {
    code: StatusCode,
    reason: Cow<'static, str>,
    message: String,
    details: Box<Value>,
    warnings: Vec<String>,
    continue_token: Option<String>,
    is_termination: bool,
}

impl Error {
    pub fn new(code: StatusCode, reason: &'static str, message: impl Into<String>) -> Self {
        let (reason, message) = (reason.into(), truncated(message.into()));
        Self {
            code,
            reason,
            message,
            details: Box::default(),
            warnings: Vec::new(),
            continue_token: None,
            is_termination: false,
        }
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "BadRequest", message)
    }

    /// Nothing is served at the path.
    pub(crate) fn no_route() -> Self {
        Self::new(StatusCode::NOT_FOUND, "NotFound", "the server could not find the requested resource")
    }

    pub(crate) fn method_not_allowed() -> Self {
        let message = "the server does not allow this method on the requested resource";
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", message)
    }

    pub(crate) fn unsupported_media_type(given: &str, accepted: &str) -> Self {
        let message = format!("the Content-Type {given:?} is not supported; accepted media types: {accepted}");
        Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UnsupportedMediaType", message)
    }

    /// An invalid field of `ListOptions`, `DeleteOptions` or the like.
    pub(crate) fn invalid_options(kind: &str, cause: FieldError) -> Self {
        let message = format!("{kind}.meta.k8s.io \"\" is invalid: {cause}");
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
            .with_details(json!({"group": "meta.k8s.io", "kind": kind, "causes": causes(&[cause])}))
    }

    #[must_use]
    pub(crate) fn with_details(self, details: Value) -> Self {
        Self { details: Box::new(details), ..self }
    }

    /// Adds what webhooks and policies have warned about before the request failed.
    #[must_use]
    pub(crate) fn warned(self, options: &WriteOptions) -> Self {
        Self { warnings: options.notes.warnings(), ..self }
    }

    /// Offers a token with which an expired list can go on.
    #[must_use]
    pub(crate) fn with_continue(self, continue_token: Option<String>) -> Self {
        Self { continue_token, ..self }
    }

    /// Marks a request that the member shed or timed out.
    #[must_use]
    pub(crate) fn terminated(self) -> Self {
        Self { is_termination: true, ..self }
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    /// The `Status` object.
    pub fn status(&self) -> Value {
        let mut status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": self.message, "reason": self.reason, "code": self.code.as_u16()});
        if let Some(token) = &self.continue_token {
            status["metadata"]["continue"] = token.as_str().into();
        }
        if !self.details.is_null() {
            status["details"] = (*self.details).clone();
        }
        status
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        if self.code == StatusCode::INTERNAL_SERVER_ERROR {
            tracing::error!(error = self.message, "a request failed with an internal error");
        }
        let mut response = response::value(self.code, &self.status());
        response::warn(&mut response, &self.warnings);
        if self.is_termination {
            response.extensions_mut().insert(Terminated);
        }
        if let Some(seconds) = self.details["retryAfterSeconds"].as_u64() {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        }
        response
    }
}

fn truncated(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(MAX_MESSAGE_BYTES));
    text
}

fn causes(errors: &[FieldError]) -> Vec<Value> {
    let cause = |c: &FieldError| json!({"reason": c.reason, "message": truncated(c.message.clone()), "field": truncated(c.field.clone())});
    errors.iter().take(fitting(errors)).map(cause).collect()
}

/// The details that name an object. Kubernetes puts the resource's plural into `kind`.
pub(super) fn object_details(qualified_plural: &str, name: &str) -> Value {
    match qualified_plural.split_once('.') {
        Some((plural, group)) => json!({"name": name, "group": group, "kind": plural}),
        None => json!({"name": name, "kind": qualified_plural}),
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        let new = |code, reason| Self::new(code, reason, error.to_string());
        match &error {
            ApiError::NotFound { plural, name } => {
                new(StatusCode::NOT_FOUND, "NotFound").with_details(object_details(plural, name))
            }
            ApiError::AlreadyExists { plural, name, .. } => {
                new(StatusCode::CONFLICT, "AlreadyExists").with_details(object_details(plural, name))
            }
            ApiError::Conflict { plural, name, .. } => {
                new(StatusCode::CONFLICT, "Conflict").with_details(object_details(plural, name))
            }
            ApiError::ApplyConflict { causes, .. } => {
                let cause = |(field, message): &(String, String)| json!({"reason": "FieldManagerConflict", "message": message, "field": field});
                new(StatusCode::CONFLICT, "Conflict")
                    .with_details(json!({"causes": causes.iter().map(cause).collect::<Value>()}))
            }
            ApiError::Unprocessable(_) => new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid"),
            ApiError::UnsupportedMediaType(_) => new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UnsupportedMediaType"),
            ApiError::Invalid { kind, name, causes: errors } => {
                let mut details = json!({"name": name, "kind": kind.name(), "causes": causes(errors)});
                if !kind.group().is_empty() {
                    details["group"] = kind.group().into();
                }
                new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid").with_details(details)
            }
            // Controllers look for this cause to stop retrying.
            ApiError::NamespaceTerminating { namespace, .. } => {
                let why = format!("namespace {namespace} is being terminated");
                let cause = json!({"reason": "NamespaceTerminating", "message": why, "field": "metadata.namespace"});
                new(StatusCode::FORBIDDEN, "Forbidden").with_details(json!({"causes": [cause]}))
            }
            ApiError::Forbidden { .. } | ApiError::QuotaExceeded { .. } => new(StatusCode::FORBIDDEN, "Forbidden"),
            ApiError::Denied(denial) => {
                let code = StatusCode::from_u16(denial.code).unwrap_or(StatusCode::BAD_REQUEST);
                Self { reason: denial.reason.clone().into(), ..new(code, "").with_details(denial.details.clone()) }
            }
            ApiError::Unauthenticated(_) => new(StatusCode::UNAUTHORIZED, "Unauthorized"),
            ApiError::BadRequest(_) => new(StatusCode::BAD_REQUEST, "BadRequest"),
            ApiError::Precondition(_) => new(StatusCode::CONFLICT, "Conflict"),
            ApiError::Expired(_) => new(StatusCode::GONE, "Expired"),
            ApiError::TooLarge(_) => new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge"),
            ApiError::TooMany { .. } => new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests")
                .with_details(json!({"retryAfterSeconds": 1}))
                .terminated(),
            ApiError::DisruptionBudget(why) => new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests")
                .with_details(json!({"causes": [{"reason": "DisruptionBudget", "message": why}]})),
            ApiError::Unreachable(_) | ApiError::Unavailable { .. } => {
                new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable")
            }
            ApiError::Timeout(_) => new(StatusCode::GATEWAY_TIMEOUT, "Timeout"),
            ApiError::Internal(_) => new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError"),
        }
    }
}

impl From<EncodeError> for Error {
    fn from(error: EncodeError) -> Self {
        ApiError::Internal(format!("cannot encode the response as protobuf: {error}")).into()
    }
}

impl From<AgentError> for Error {
    fn from(error: AgentError) -> Self {
        agent_status(error).into()
    }
}

/// For the limits, and for calls to node agents.
impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        let reason = trellis_proto::status::details(&status).map(|details| details.reason).unwrap_or_default();
        let new = |code, reason| Self::new(code, reason, status.message());
        match (status.code(), reason.as_str()) {
            (Code::Unavailable, _) | (_, "ServiceUnavailable") => {
                new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable")
            }
            (_, "RequestEntityTooLarge") => new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge"),
            (Code::ResourceExhausted, _) => new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests")
                .with_details(json!({"retryAfterSeconds": 1}))
                .terminated(),
            (Code::NotFound, _) => new(StatusCode::NOT_FOUND, "NotFound"),
            (Code::AlreadyExists, _) => new(StatusCode::CONFLICT, "AlreadyExists"),
            (Code::Aborted, _) => new(StatusCode::CONFLICT, "Conflict"),
            (Code::InvalidArgument | Code::FailedPrecondition, _) => new(StatusCode::BAD_REQUEST, "BadRequest"),
            (Code::PermissionDenied, _) => new(StatusCode::FORBIDDEN, "Forbidden"),
            (Code::Unauthenticated, _) => new(StatusCode::UNAUTHORIZED, "Unauthorized"),
            (Code::OutOfRange, _) => new(StatusCode::GONE, "Expired"),
            (Code::DeadlineExceeded, _) => new(StatusCode::GATEWAY_TIMEOUT, "Timeout"),
            _ => new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError"),
        }
    }
}

/// In the extensions of the response to a request that was shed or timed out.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Terminated;

#[cfg(test)]
mod tests {
    use trellis_model::Resource;

    use super::*;

    #[test]
    fn a_missing_object_is_named_in_the_details() {
        let status = Error::from(ApiError::not_found(Resource::Deployment, "web")).status();
        assert_eq!((&status["code"], &status["reason"]), (&json!(404), &json!("NotFound")));
        assert_eq!(status["details"], json!({"name": "web", "group": "apps", "kind": "deployments"}));
    }

    #[test]
    fn only_a_limit_asks_the_client_to_retry() {
        let retry_after = |error: ApiError| {
            let response = Error::from(error).into_response();
            assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
            let is_terminated = response.extensions().get::<Terminated>().is_some();
            assert_eq!(is_terminated, response.headers().contains_key(header::RETRY_AFTER));
            response.headers().get(header::RETRY_AFTER).cloned()
        };
        assert_eq!(retry_after(ApiError::TooMany { who: "a".into(), what: "calls", limit: 1 }), Some(1.into()));
        assert_eq!(retry_after(ApiError::DisruptionBudget("no".into())), None);
    }
}
