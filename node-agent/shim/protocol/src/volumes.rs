//! Tells the shim which volume each mount belongs to.
//!
//! The list travels as an annotation of the OCI spec, which older shims ignore.

use std::collections::BTreeMap;
use std::path::PathBuf;

use oci_spec::runtime::Spec;
use serde::{Deserialize, Serialize};

const ANNOTATION: &str = "dev.trellis.volumes";

/// The volume behind a mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Volume {
    /// Its name in the Pod, for error messages.
    pub name: String,
    /// Its directory exists only for this Pod, so the shim may create mount points in it even if it is mounted
    /// read-only.
    #[serde(default)]
    pub pod_owned: bool,
}

impl Volume {
    /// See the fields.
    #[must_use]
    pub fn new(name: &str, pod_owned: bool) -> Self {
        Self { name: name.to_owned(), pod_owned }
    }
}

/// Volumes by mount destination.
pub type Volumes = BTreeMap<PathBuf, Volume>;

/// Stores `volumes` in the spec.
pub fn annotate(spec: &mut Spec, volumes: &Volumes) {
    if let Ok(text) = serde_json::to_string(volumes) {
        spec.annotations_mut().get_or_insert_default().insert(ANNOTATION.to_owned(), text);
    }
}

/// What [`annotate`] stored; empty for a spec from an older agent.
#[must_use]
pub fn of(spec: &Spec) -> Volumes {
    let text = spec.annotations().as_ref().and_then(|all| all.get(ANNOTATION));
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}
