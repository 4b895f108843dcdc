//! The volume that a request names, and the Pods that use it.

use std::io;
use std::path::Path;

use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_proto::file::FileError;

use super::context::Context;
use super::error::TransferError;
use crate::store::{Location, Store};

/// A PersistentVolume and its place on this node.
#[derive(Debug, Clone)]
pub(super) struct Volume {
    pub object: PersistentVolume,
    pub location: Location,
}

/// A Pod that has a volume linked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct User {
    pub uid: String,
    /// `NAMESPACE/NAME`, if the agent knows it.
    pub name: String,
}

impl Volume {
    pub(crate) fn decode(ctx: &Context, json: &[u8]) -> Result<Self, TransferError> {
        let object = serde_json::from_slice(json).map_err(|_| TransferError::BadRequest("invalid PersistentVolume"))?;
        let location = Store::new(&ctx.data_dir).locate(&object)?;
        let volume = Self { object, location };
        if !trellis_model::names::check_dns1123_subdomain(volume.name()).is_empty() {
            return Err(TransferError::BadRequest("invalid PersistentVolume name"));
        }
        Ok(volume)
    }

    pub fn name(&self) -> &str {
        self.object.metadata.name.as_deref().unwrap_or_default()
    }

    /// Read from the disk, which also has the Pods that the API has already forgotten.
    pub fn users(&self, ctx: &Context) -> Result<Vec<User>, TransferError> {
        let own = self.location.path();
        let real = own.canonicalize().unwrap_or_else(|_| own.to_owned());
        let leads_here = |link: &Path| {
            let Ok(target) = link.read_link() else { return false };
            target.starts_with(own) || target.canonicalize().is_ok_and(|target| target.starts_with(&real))
        };
        let mut users = Vec::new();
        for pod in list(&ctx.data_dir.join("pods"))? {
            let uid = pod.file_name().to_string_lossy().into_owned();
            let links = list(&ctx.agent.volumes_dir(&uid))?;
            if !links.iter().any(|link| leads_here(&link.path())) {
                continue;
            }
            let meta = ctx.agent.pod(&uid).map(|view| view.pod.metadata.clone()).unwrap_or_default();
            let name = meta.namespace.zip(meta.name).map(|(namespace, name)| format!("{namespace}/{name}"));
            users.push(User { name: name.unwrap_or_else(|| uid.clone()), uid });
        }
        Ok(users)
    }
}

/// A directory that does not exist is empty.
pub(super) fn list(directory: &Path) -> Result<Vec<std::fs::DirEntry>, FileError> {
    match directory.read_dir().and_then(Iterator::collect) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(Vec::new()),
        listed => listed.map_err(FileError::io(directory)),
    }
}
