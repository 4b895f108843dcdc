//! Typed calls and watches on the control plane's objects, for the node agent's crates and the benchmarks' simulated nodes.
mod event_batches;
pub mod events;
pub mod pod;
pub mod watch;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Serialize, de::DeserializeOwned};
use trellis_client::{Api, Connection, Write};
pub use trellis_client::{Error as ApiError, describe};
use trellis_proto::api::ObjectKey;

/// A key in the core group.
pub fn key(kind: &str, namespace: &str, name: &str) -> ObjectKey {
    ObjectKey { group: String::new(), kind: kind.into(), namespace: namespace.into(), name: name.into() }
}

// These decode with serde: `Typed::from_json` would link the decoders of all kinds into the agent.

/// See [`Api::get`].
pub async fn get<T: DeserializeOwned>(conn: &Connection, key: &ObjectKey) -> Result<T, ApiError> {
    Api::dynamic(conn, key.clone()).get(&key.name).await
}

/// All objects of a kind that match a field selector.
pub async fn list<T: DeserializeOwned>(conn: &Connection, key: &ObjectKey, fields: String) -> Result<Vec<T>, ApiError> {
    Ok(Api::dynamic(conn, key.clone()).fields(&fields).list().await?.items)
}

/// See [`Api::create`].
pub async fn create<T: Serialize>(conn: &Connection, key: &ObjectKey, object: &T) -> Result<(), ApiError> {
    let json = serde_json::to_vec(object).map_err(|why| ApiError::json(key, why))?;
    Api::raw(conn, key.clone()).write_json(Write::Create, &key.name, json).await.map(drop)
}

/// Replaces an object (`subresource` "") or its status ("status"); gives it back as stored.
pub async fn update<T: Serialize + DeserializeOwned>(
    conn: &Connection,
    key: &ObjectKey,
    object: &T,
    subresource: &str,
) -> Result<T, ApiError> {
    let json = serde_json::to_vec(object).map_err(|why| ApiError::json(key, why))?;
    let api = Api::dynamic(conn, key.clone()).subresource(subresource);
    Ok(api.write_json(Write::Replace, &key.name, json).await?.object)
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
