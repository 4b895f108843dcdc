//! Typed calls and watches on the control plane's objects, for the node agent's crates and the benchmarks' simulated nodes.
mod event_batches;
pub mod events;
pub mod pod;
pub mod watch;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Serialize, de::DeserializeOwned};
use tonic::{Code, Status};
use trellis_proto::{
    api::{CreateRequest, GetRequest, ListRequest, ObjectKey, UpdateRequest},
    client::{Connection, request_id},
};

/// What the control plane can answer besides yes.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The object is not there.
    #[error("{0} not found")]
    NotFound(String),
    /// It changed meanwhile, or another one bears the name.
    #[error("{0} was changed concurrently")]
    Conflict(String),
    /// Anything else.
    #[error("{object}: {}", status.message())]
    Call {
        /// The object.
        object: String,
        /// The answer.
        status: Box<Status>,
    },
    /// The answer, or the object to be sent, is not the JSON it should be.
    #[error("{object}: {source}")]
    Json {
        /// The object.
        object: String,
        /// Why.
        source: serde_json::Error,
    },
}

/// A key in the core group.
pub fn key(kind: &str, namespace: &str, name: &str) -> ObjectKey {
    ObjectKey { group: String::new(), kind: kind.into(), namespace: namespace.into(), name: name.into() }
}

/// `kind namespace/name`, for messages.
pub fn describe(key: &ObjectKey) -> String {
    match key.namespace.as_str() {
        "" => format!("{} {}", key.kind, key.name),
        ns => format!("{} {ns}/{}", key.kind, key.name),
    }
}

/// Classifies the status of a failed call.
pub fn refused(key: &ObjectKey, status: Status) -> ApiError {
    let reason = trellis_proto::status::details(&status).map(|d| d.reason).unwrap_or_default();
    let object = describe(key);
    match (status.code(), reason.as_str()) {
        (Code::NotFound, _) | (_, "NotFound") => ApiError::NotFound(object),
        (Code::Aborted | Code::FailedPrecondition, "" | "Conflict") | (_, "Conflict") => ApiError::Conflict(object),
        _ => ApiError::Call { object, status: Box::new(status) },
    }
}

/// Decodes an object, naming it in the error.
pub fn decode<T: DeserializeOwned>(key: &ObjectKey, json: &[u8]) -> Result<T, ApiError> {
    serde_json::from_slice(json).map_err(|source| ApiError::Json { object: describe(key), source })
}

/// One object, as fresh as a majority knows it.
pub async fn get<T: DeserializeOwned>(conn: &Connection, key: &ObjectKey) -> Result<T, ApiError> {
    let request = GetRequest { key: Some(key.clone()), consistency: 0 };
    let call = conn.call(|chan| {
        let request = request.clone();
        async move { trellis_proto::api::resources_client::ResourcesClient::new(chan).get(request).await }
    });
    let reply = call.await.map_err(|s| refused(key, s))?.into_inner();
    decode(key, &reply.object.unwrap_or_default().json)
}

/// All objects of a kind that match a field selector.
pub async fn list<T: DeserializeOwned>(
    conn: &Connection,
    key: &ObjectKey,
    field_selector: String,
) -> Result<Vec<T>, ApiError> {
    let mut request = ListRequest { key: Some(key.clone()), field_selector, ..ListRequest::default() };
    let mut objects = Vec::new();
    loop {
        let call = conn.call(|channel| {
            let request = request.clone();
            async move { trellis_proto::api::resources_client::ResourcesClient::new(channel).list(request).await }
        });
        let page = call.await.map_err(|status| refused(key, status))?.into_inner();
        for item in page.items {
            objects.push(decode(key, &item.json)?);
        }
        if page.continue_token.is_empty() {
            return Ok(objects);
        }
        request.continue_token = page.continue_token;
    }
}

/// Creates an object; a lost answer does not make two.
pub async fn create<T: Serialize>(conn: &Connection, key: &ObjectKey, object: &T) -> Result<(), ApiError> {
    let json = serde_json::to_vec(object).map_err(|source| ApiError::Json { object: describe(key), source })?;
    let request = CreateRequest { key: Some(key.clone()), json: json.into(), request_id: request_id(), dry_run: false };
    let call = conn.call(|chan| chan.create(request.clone()));
    call.await.map(drop).map_err(|s| refused(key, s))
}

/// Replaces an object (`subresource` "") or its status ("status"); gives it back as stored.
pub async fn update<T: Serialize + DeserializeOwned>(
    conn: &Connection,
    key: &ObjectKey,
    object: &T,
    subresource: &str,
) -> Result<T, ApiError> {
    let json = serde_json::to_vec(object).map_err(|source| ApiError::Json { object: describe(key), source })?;
    let request = UpdateRequest {
        key: Some(key.clone()),
        json: json.into(),
        subresource: subresource.to_owned(),
        request_id: request_id(),
        dry_run: false,
    };
    let call = conn.call(|chan| chan.update(request.clone()));
    let reply = call.await.map_err(|s| refused(key, s))?;
    decode(key, &reply.object.unwrap_or_default().json)
}

/// Kubernetes' times have whole seconds.
pub fn time(at: Timestamp) -> Time {
    Time(Timestamp::from_second(at.as_second()).unwrap_or(at))
}

/// A Kubernetes Event in the making.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// Warning rather than Normal.
    pub warning: bool,
    /// "BackOff", "Killing" …
    pub reason: &'static str,
    /// For people.
    pub message: String,
    /// The container it is about.
    pub container: Option<String>,
}
