//! The StorageClass parameter `nodePath`, which puts provisioned volumes on another disk than the agent's own.

use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{AGENT_DATA_DIRECTORY, LOCAL_DIRECTORY, is_local_provisioner, provisioned_on};

/// The key in a StorageClass's `parameters`.
pub const PARAMETER: &str = "nodePath";
/// Holds the path on a class and on its volumes. Admission sets it on a new class, so a class from a release that
/// ignored the parameter keeps its behavior.
pub const ANNOTATION: &str = "trellis.dev/node-path";
/// The directory below the path that holds the volumes.
pub const DIRECTORY: &str = "trellis-volumes";
/// The directory, in the agent's data directory, with a symbolic link to each [`DIRECTORY`] that the node has used.
pub const LINKS_DIRECTORY: &str = "volume-disks";

const MAX_BYTES: usize = 255;
const RESERVED: &[&str] = &[
    "/dev",
    "/proc",
    "/sys",
    "/etc/trellis",
    "/run",
    "/var/run",
    "/var/lib/trellis/control-plane",
    "/var/lib/trellis/netd",
    AGENT_DATA_DIRECTORY,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidPath {
    #[error("must be an absolute path without '..' or control characters")]
    Malformed,
    #[error("must be no more than {MAX_BYTES} bytes")]
    TooLong,
    #[error("must not be the root directory")]
    Root,
    #[error("must not be in {0}")]
    Reserved(&'static str),
    #[error("must not be in a directory named {DIRECTORY}")]
    Nested,
}

/// Removes repeated and trailing slashes.
pub(crate) fn parse(text: &str) -> Result<PathBuf, InvalidPath> {
    if text.len() > MAX_BYTES {
        return Err(InvalidPath::TooLong);
    }
    let path: PathBuf = Path::new(text).components().collect();
    let ascends = path.components().any(|part| part == Component::ParentDir);
    if !path.has_root() || ascends || text.contains(char::is_control) {
        return Err(InvalidPath::Malformed);
    }
    if path.parent().is_none() {
        return Err(InvalidPath::Root);
    }
    if let Some(reserved) = RESERVED.iter().find(|reserved| path.starts_with(reserved)) {
        return Err(InvalidPath::Reserved(reserved));
    }
    if path.iter().any(|name| name == DIRECTORY) { Err(InvalidPath::Nested) } else { Ok(path) }
}

/// The parameter as written, if the class belongs to the built-in provisioner.
pub fn requested_by(class: &StorageClass) -> Option<&str> {
    let value = class.parameters.as_ref()?.get(PARAMETER)?;
    is_local_provisioner(&class.provisioner).then_some(value.as_str())
}

/// The path that the class's new volumes get.
pub fn of_class(class: &StorageClass) -> Option<PathBuf> {
    annotation(&class.metadata)?;
    parse(requested_by(class)?).ok()
}

/// The path of a provisioned volume's disk, which is the same on every node.
pub fn of_volume(volume: &PersistentVolume) -> Option<PathBuf> {
    provisioned_on(volume)?;
    parse(annotation(&volume.metadata)?).ok()
}

/// The parent of the volumes with this `nodePath`, or with none.
pub fn volumes_directory(node_path: Option<PathBuf>) -> PathBuf {
    match node_path {
        Some(path) => path.join(DIRECTORY),
        None => Path::new(AGENT_DATA_DIRECTORY).join(LOCAL_DIRECTORY),
    }
}

pub(crate) fn annotation(metadata: &ObjectMeta) -> Option<&str> {
    metadata.annotations.as_ref()?.get(ANNOTATION).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized_or_refused() {
        assert_eq!(parse("//mnt/./fast disk/").map(PathBuf::into_os_string), Ok("/mnt/fast disk".into()));
        assert!(parse("/devices").is_ok());
        for text in ["", "mnt", "/mnt/../proc", "/mnt/a\n", "/mnt/\0"] {
            assert_eq!(parse(text), Err(InvalidPath::Malformed), "{text:?}");
        }
        assert_eq!(parse("/."), Err(InvalidPath::Root));
        assert_eq!(parse("//dev/sdb"), Err(InvalidPath::Reserved("/dev")));
        assert_eq!(parse("/run/data"), Err(InvalidPath::Reserved("/run")));
        assert_eq!(parse("/mnt/trellis-volumes/pvc-1"), Err(InvalidPath::Nested));
        assert_eq!(parse(&"/a".repeat(128)), Err(InvalidPath::TooLong));
    }
}
