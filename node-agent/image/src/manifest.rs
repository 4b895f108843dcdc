//! Manifests and indexes, in OCI and Docker formats alike. Decode them with [`crate::json`].

use std::collections::HashMap;

use serde::Deserialize;

use crate::platform::Platform;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    pub digest: String,
    pub size: i64,
    pub platform: Option<Platform>,
    media_type: Option<String>,
    annotations: HashMap<String, String>,
}

impl Descriptor {
    pub fn annotation(&self, key: &str) -> Option<&String> {
        self.annotations.get(key)
    }

    /// True also if it states no media type.
    pub fn is(&self, kinds: &[&str]) -> bool {
        self.media_type.as_ref().is_none_or(|media| kinds.iter().any(|kind| media.contains(kind)))
    }
}

/// An index (`manifests`) or a manifest (`config`, `layers`).
#[derive(Deserialize)]
pub(crate) struct Document {
    pub manifests: Option<Vec<Descriptor>>,
    pub config: Option<Descriptor>,
    pub layers: Vec<Descriptor>,
}

pub(crate) struct Manifest {
    pub config: Descriptor,
    pub layers: Vec<Descriptor>,
}
