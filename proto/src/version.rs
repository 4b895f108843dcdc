//! The versions that Trellis reports.

use std::sync::OnceLock;

/// The minor version of the Kubernetes release whose API is served.
pub const KUBERNETES_MINOR: &str = "37";

/// The feature level of the previous release, and so the only one at which this one can be rolled back.
pub const ROLLBACK_LEVEL: u32 = 9;

/// The lowest feature level at which a member serves. Data of a lower level is raised to it first, and nodes of an
/// earlier release get no work.
pub const OLDEST_SERVED_LEVEL: u32 = 9;

/// An empty file in a member's data directory, which makes it hold the feature level when it starts.
pub const HOLD_REQUEST_FILE: &str = "upgrade-hold";

static PROGRAM: OnceLock<&'static str> = OnceLock::new();

/// Sets what [`program`] returns. A program calls it first, so that no library depends on the commit.
pub fn set(version: &'static str) {
    PROGRAM.get_or_init(|| version);
}

/// This program's version, with its commit if that is known: `0.4.0+1a2b3c4d`.
#[must_use]
pub fn program() -> &'static str {
    PROGRAM.get().copied().unwrap_or(env!("CARGO_PKG_VERSION"))
}

/// Splits a version into the release and the commit.
#[must_use]
pub fn split(version: &str) -> (&str, Option<&str>) {
    version.split_once('+').map_or((version, None), |(release, commit)| (release, Some(commit)))
}

/// The highest feature level that a version supports: N for release 0.N. Releases 0.2 and 0.3 call themselves
/// 0.1.0, and count as level 1.
#[must_use]
pub fn feature_level(version: &str) -> Option<u32> {
    let (minor, _patch) = version.strip_prefix("0.")?.split_once('.')?;
    minor.parse().ok()
}

/// The first release that supports a feature level.
#[must_use]
pub fn first_release(level: u32) -> String {
    format!("0.{level}.0")
}

/// The version of the API server and of the kubelet. Clients compare it with Kubernetes releases, so Trellis' own version
/// is build metadata.
#[must_use]
pub fn git_version() -> String {
    format!("v1.{KUBERNETES_MINOR}.0+trellis-{}", env!("CARGO_PKG_VERSION"))
}
