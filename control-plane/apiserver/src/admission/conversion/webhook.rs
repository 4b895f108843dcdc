//! The ConversionReview that a definition's webhook receives, and the checks on the one that it returns.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard};
use trellis_model::names;

use crate::admission::{Admission, random_uid};
use crate::error::{ApiError, Denial};
use crate::outbound::{self, Endpoint, Post, PostError};
use trellis_store::Versioned;

const TIMEOUT: Duration = Duration::from_secs(30);
/// A batch has a megabyte and one more object, and conversion may enlarge them.
const MAX_RESPONSE_BYTES: usize = 16 * 1024 * 1024;
const MAX_QUOTED_CHARS: usize = 1024;
const KIND: &str = "ConversionReview";
const V1: &str = "apiextensions.k8s.io/v1";

/// The webhook of one revision of a definition.
#[derive(Debug)]
pub(super) struct Converter {
    pub revision: u64,
    /// With the group, as in `example.com/v1`.
    pub storage_version: String,
    definition: String,
    /// All versions of the definition, with the group.
    versions: Vec<String>,
    endpoint: Endpoint,
    review_version: &'static str,
    reading: Mutex<()>,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Call(#[from] PostError),
    #[error("earlier calls did not finish within {} s", TIMEOUT.as_secs())]
    Busy,
    #[error("the response is not a ConversionReview: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("invalid response: {0}")]
    Invalid(&'static str),
    #[error("{0}")]
    Reported(String),
}

#[derive(Deserialize)]
struct Definition {
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    group: String,
    versions: Vec<Version>,
    conversion: Conversion,
}

#[derive(Deserialize)]
struct Version {
    name: String,
    storage: bool,
}

#[derive(Deserialize)]
struct Conversion {
    webhook: Option<Config>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    client_config: Endpoint,
    conversion_review_versions: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Received {
    kind: Option<String>,
    api_version: Option<String>,
    response: Option<Response>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    uid: Option<String>,
    result: Option<Status>,
    converted_objects: Option<Vec<Value>>,
}

#[derive(Default, Deserialize)]
struct Status {
    status: Option<String>,
    message: Option<String>,
}

impl Converter {
    /// `None` if the definition has no webhook. Validation allows one only with the strategy `Webhook`.
    pub fn of(definition: &Versioned) -> Option<Self> {
        let spec = serde_json::from_slice::<Definition>(&definition.object.json).ok()?.spec;
        let config = spec.conversion.webhook?;
        let qualified = |version: &Version| format!("{}/{}", spec.group, version.name);
        let preferred = config.conversion_review_versions.iter().find(|name| *name == "v1" || *name == "v1beta1");
        Some(Self {
            revision: definition.revision,
            storage_version: spec.versions.iter().find(|version| version.storage).map(qualified)?,
            definition: definition.key.name.clone(),
            versions: spec.versions.iter().map(qualified).collect(),
            endpoint: config.client_config,
            review_version: if preferred? == "v1" { V1 } else { "apiextensions.k8s.io/v1beta1" },
            reading: Mutex::new(()),
        })
    }

    /// Waits until no other read of this kind is calling the webhook.
    pub async fn turn(&self) -> Result<MutexGuard<'_, ()>, ApiError> {
        tokio::time::timeout(TIMEOUT, self.reading.lock()).await.map_err(|_| self.error(&Failure::Busy))
    }

    pub(crate) async fn convert_one(
        &self,
        admission: &Admission,
        object: Value,
        api_version: &str,
    ) -> Result<Value, ApiError> {
        Ok(self.convert(admission, vec![object], api_version).await?.pop().unwrap_or_default())
    }

    /// The objects in `api_version`, in the same order. At most one call is made.
    pub async fn convert(
        &self,
        admission: &Admission,
        mut objects: Vec<Value>,
        api_version: &str,
    ) -> Result<Vec<Value>, ApiError> {
        for object in &mut objects {
            // Without a webhook, objects keep the version that they were written in, which may have been removed since.
            if !self.versions.iter().any(|known| object["apiVersion"] == **known) {
                object["apiVersion"] = self.storage_version.as_str().into();
            }
        }
        let pending: Vec<&mut Value> =
            objects.iter_mut().filter(|object| object["apiVersion"] != api_version).collect();
        if !pending.is_empty() {
            self.call(admission, pending, api_version).await.map_err(|failure| self.error(&failure))?;
        }
        Ok(objects)
    }

    async fn call(&self, admission: &Admission, objects: Vec<&mut Value>, api_version: &str) -> Result<(), Failure> {
        let uid = random_uid().to_string();
        let request = json!({"uid": uid, "desiredAPIVersion": api_version, "objects": objects});
        let mut review = json!({"kind": KIND, "apiVersion": self.review_version});
        review["request"] = request;
        let body = serde_json::to_vec(&review)?.into();
        drop(review);
        let post = Post { endpoint: &self.endpoint, body, timeout: TIMEOUT, max_response_bytes: MAX_RESPONSE_BYTES };
        let received: Received = serde_json::from_slice(&outbound::send(admission.webhook_client(), post).await?)?;

        let response = received.response.ok_or(Failure::Invalid("it has no response field"))?;
        if self.review_version == V1 {
            if received.kind.as_deref() != Some(KIND) || received.api_version.as_deref() != Some(V1) {
                return Err(Failure::Invalid("its apiVersion and kind must be those of the request"));
            }
            if response.uid.as_deref() != Some(&uid) {
                return Err(Failure::Invalid("response.uid is not that of the request"));
            }
        }
        let result = response.result.unwrap_or_default();
        if result.status.as_deref() != Some("Success") {
            let message = result.message.filter(|message| !message.is_empty());
            return Err(message.map_or(Failure::Invalid("response.result.status is not Success"), Failure::Reported));
        }
        let converted = response.converted_objects.unwrap_or_default();
        if converted.len() != objects.len() {
            return Err(Failure::Invalid("it does not have one object for each in the request"));
        }
        objects.into_iter().zip(converted).try_for_each(|(object, converted)| replace(object, converted, api_version))
    }

    fn error(&self, failure: &Failure) -> ApiError {
        let why: String = failure.to_string().chars().take(MAX_QUOTED_CHARS).collect();
        Denial::internal(format!("conversion webhook for {} failed: {why}", self.definition)).into()
    }
}

/// Takes the converted object. Of its metadata, only labels and annotations may differ.
fn replace(object: &mut Value, mut converted: Value, api_version: &str) -> Result<(), Failure> {
    if converted["apiVersion"] != api_version || converted["kind"] != object["kind"] {
        return Err(Failure::Invalid("an object has the wrong apiVersion or kind"));
    }
    let mut metadata = object["metadata"].take();
    let same =
        |field: &str| metadata[field].as_str() == converted["metadata"][field].as_str().filter(|s| !s.is_empty());
    if !["name", "namespace", "uid"].into_iter().all(same) {
        return Err(Failure::Invalid("an object has another name, namespace or uid"));
    }
    for field in ["labels", "annotations"] {
        let value = &converted["metadata"][field];
        if *value == metadata[field] {
            continue;
        }
        let is_valid = |(key, text): (&String, &String)| match field {
            "labels" => names::check_qualified_name(key).is_empty() && names::check_label_value(text).is_empty(),
            _ => names::check_qualified_name(&key.to_lowercase()).is_empty(),
        };
        let entries = Option::<BTreeMap<String, String>>::deserialize(value);
        if !entries.is_ok_and(|entries| entries.iter().flatten().all(is_valid)) {
            return Err(Failure::Invalid("an object has invalid labels or annotations"));
        }
        metadata[field] = value.clone();
    }
    converted["metadata"] = metadata;
    *object = converted;
    Ok(())
}
