//! The directories that are the same for every lab.

use std::path::PathBuf;

/// All labs of this machine; another place may be named in TRELLIS_LAB_DIR.
const DEFAULT_BASE: &str = "/var/lib/trellis-lab";
pub(crate) const DIRECTORY_VARIABLE: &str = "TRELLIS_LAB_CACHE_DIR";

/// What is looked up first on a node.
pub const NODE_PATH: &str = "/opt/trellis/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub(crate) fn labs_directory() -> PathBuf {
    std::env::var_os("TRELLIS_LAB_DIR").map_or_else(|| PathBuf::from(DEFAULT_BASE), PathBuf::from)
}

pub(crate) fn cache_directory() -> PathBuf {
    std::env::var_os(DIRECTORY_VARIABLE).map_or_else(|| labs_directory().join(".cache"), Into::into)
}
