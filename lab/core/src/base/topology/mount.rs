//! A folder or file of the host that all nodes share.
//!
//! It is mounted only inside the nodes, so no deletion or copy of the lab's directory can reach it. The checks here
//! keep it apart from that directory, and from the paths that daemons and faults write to on a node.

use std::{
    fmt, io,
    path::{Component, Path, PathBuf},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::base::{
    error::{MAX_MOUNTS, MountError},
    paths,
};

/// Nothing is mounted at, above or below these. The Vagrantfile has them too.
const RESERVED: &[&str] = &[
    "/proc",
    "/sys",
    "/dev",
    "/run",
    "/var/run",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/usr/bin",
    "/usr/sbin",
    "/usr/lib",
    "/usr/local/bin",
    "/usr/local/lib",
    "/etc/trellis",
    "/opt/trellis",
    "/var/lib/trellis",
    "/var/lib/kubelet",
    "/var/log/trellis",
    "/var/log/pods",
    "/var/log/containers",
];

/// `HOST:NODE[:ro]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Mount {
    /// The folder on this machine.
    pub host: PathBuf,
    /// Where each node has it.
    pub node: PathBuf,
    /// Nodes and Pods cannot write to it.
    pub read_only: bool,
}

impl FromStr for Mount {
    type Err = MountError;

    fn from_str(text: &str) -> Result<Self, MountError> {
        let (host, node, read_only) = match text.split(':').collect::<Vec<_>>()[..] {
            [host, node] | [host, node, "rw"] => (host, Path::new(node), false),
            [host, node, "ro"] => (host, Path::new(node), true),
            _ => return Err(MountError::Syntax),
        };
        if host.is_empty() || text.contains(char::is_control) {
            return Err(MountError::Syntax);
        }
        if node.is_relative() || node.components().any(|part| part == Component::ParentDir) {
            return Err(MountError::Relative(node.to_owned()));
        }
        Ok(Self { host: host.into(), node: node.components().collect(), read_only })
    }
}

impl fmt::Display for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}{}", self.host.display(), self.node.display(), if self.read_only { ":ro" } else { "" })
    }
}

impl Mount {
    pub(crate) fn relative_to(&self, directory: &Path) -> Self {
        let in_home = self.host.strip_prefix("~").ok().and_then(|rest| Some(std::env::home_dir()?.join(rest)));
        Self { host: in_home.unwrap_or_else(|| directory.join(&self.host)), ..self.clone() }
    }

    /// Checks the host's folder, and resolves its symbolic links.
    pub(crate) fn resolve(&self) -> Result<Self, MountError> {
        let unusable = |source| MountError::Host { path: self.host.clone(), source };
        let host = self.host.canonicalize().map_err(unusable)?;
        if !host.is_dir() && !host.is_file() {
            return Err(unusable(io::Error::other("it is neither a directory nor a regular file")));
        }
        // A node has some of the host's files.
        if host.is_file() && self.node.is_dir() {
            return Err(MountError::OnDirectory(self.node.clone()));
        }
        if let Some(file) = self.node.ancestors().skip(usize::from(host.is_file())).find(|path| path.is_file()) {
            return Err(MountError::OnFile(file.to_owned()));
        }
        let managed = [paths::labs_directory(), paths::cache_directory()].map(|directory| real_path(&directory));
        match managed.into_iter().find(|directory| overlap(directory, &host)) {
            Some(managed) => Err(MountError::Managed { path: host, managed }),
            None => Ok(Self { host, ..self.clone() }),
        }
    }

    /// Checks the path on the nodes. A nested mount would create its mount point in the other's folder.
    pub(crate) fn check_against(&self, others: &[Self]) -> Result<(), MountError> {
        // A node has the host's symbolic links, and may have made its own.
        let collides = |other: &Path| overlap(other, &self.node) || overlap(&real_path(other), &real_path(&self.node));
        if let Some(reserved) = RESERVED.iter().find(|reserved| collides(Path::new(reserved))) {
            return Err(MountError::Reserved { path: self.node.clone(), reserved });
        }
        if let Some(other) = others.iter().find(|other| collides(&other.node)) {
            return Err(MountError::Nested(other.node.clone(), self.node.clone()));
        }
        if others.len() < MAX_MOUNTS { Ok(()) } else { Err(MountError::TooMany) }
    }
}

fn overlap(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// Resolves the part of the path that exists.
pub(crate) fn real_path(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |existing: &Path| Some(existing.canonicalize().ok()?.join(path.strip_prefix(existing).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone()).components().collect()
}
