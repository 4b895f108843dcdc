//! A stored Pod as metadata, raw spec and status. Bindings and status writes copy the spec's bytes, and the leader's
//! cache compares them, so none of these decodes the largest part of a Pod.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use trellis_model::AnyObject;
use trellis_model::k8s_openapi::api::core::v1::Pod;

use crate::encode::{Encoded, with_json};
use crate::error::ApiError;
use crate::seal::Sealer;

const NODE_NAME: &str = "nodeName";

/// In the order of the stored JSON.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Parts<'a, Metadata, Status> {
    api_version: &'a str,
    kind: &'a str,
    metadata: Metadata,
    /// The typed encoder also sorts these by name.
    spec: BTreeMap<&'a str, &'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<Status>,
}

/// The spec of a stored Pod, of which only the node is decoded.
#[derive(Debug)]
pub struct RawSpec<'a> {
    /// `spec.nodeName`.
    pub node: Option<String>,
    others: BTreeMap<&'a str, &'a RawValue>,
}

impl<'a> RawSpec<'a> {
    /// A stored Pod without its spec, and the spec. `None` leaves the JSON to the full decoder, which reports errors.
    pub fn split(json: &'a [u8]) -> Option<(Pod, Self)> {
        let Parts { metadata, spec, status, .. } = serde_json::from_slice(json).ok()?;
        Some((Pod { metadata, spec: None, status }, Self::new(spec)?))
    }

    /// Like [`RawSpec::split`], but skips the metadata and the status.
    pub fn of(json: &'a [u8]) -> Option<Self> {
        Self::new(serde_json::from_slice::<Parts<'_, IgnoredAny, IgnoredAny>>(json).ok()?.spec)
    }

    fn new(mut others: BTreeMap<&'a str, &'a RawValue>) -> Option<Self> {
        let node = others.remove(NODE_NAME).map(String::deserialize).transpose().ok()?;
        Some(Self { node, others })
    }

    /// The name and JSON of each field except `nodeName`.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.others.iter().map(|(name, value)| (*name, value.get()))
    }

    /// What [`encode`](crate::encode::encode) returns for a Pod from [`RawSpec::split`] together with this spec.
    pub(crate) fn encode(&self, object: &AnyObject, sealer: &Sealer) -> Result<Encoded, ApiError> {
        let Some(Pod { metadata, spec: None, status }) = object.downcast_ref() else {
            return Err(ApiError::Internal(format!("{} has a spec of its own", object.name())));
        };
        let failed = |error: serde_json::Error| ApiError::Internal(error.to_string());
        let node = self.node.as_ref().map(serde_json::value::to_raw_value).transpose().map_err(failed)?;
        let mut spec = self.others.clone();
        spec.extend(node.as_deref().map(|node| (NODE_NAME, node)));
        let parts = Parts { api_version: "v1", kind: "Pod", metadata, spec, status: status.as_ref() };
        let mut encoded = with_json(object, serde_json::to_vec(&parts).map_err(failed)?, sealer)?;
        if let Some(node) = self.node.clone().filter(|node| !node.is_empty()) {
            encoded.stored.index.fields.insert(0, ("spec.nodeName".to_owned(), node));
        }
        Ok(encoded)
    }
}
