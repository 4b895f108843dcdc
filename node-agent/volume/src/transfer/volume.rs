//! The volume that a request names, and the Pods that use it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::storage::csi;
use trellis_proto::file::FileError;

use super::context::Context;
use super::error::TransferError;
use crate::csi::{Access, CsiError, Lent};
use crate::store::{Location, Store};

/// A PersistentVolume and its place on this node.
#[derive(Debug, Clone)]
pub(super) struct Volume {
    pub object: PersistentVolume,
    pub location: Location,
    /// Keeps a CSI volume mounted.
    pub disk: Option<Arc<Lent>>,
}

/// A Pod that has a volume linked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct User {
    pub uid: String,
    /// `NAMESPACE/NAME`, if the agent knows it.
    pub name: String,
}

impl User {
    fn new(ctx: &Context, uid: String) -> Self {
        let meta = ctx.agent.pod(&uid).map(|view| view.pod.metadata.clone()).unwrap_or_default();
        let name = meta.namespace.zip(meta.name).map(|(namespace, name)| format!("{namespace}/{name}"));
        Self { name: name.unwrap_or_else(|| uid.clone()), uid }
    }
}

impl Volume {
    pub(crate) fn decode(ctx: &Context, json: &[u8]) -> Result<Self, TransferError> {
        let object = serde_json::from_slice(json).map_err(|_| TransferError::BadRequest("invalid PersistentVolume"))?;
        let location = Store::new(&ctx.data_dir).locate(&object)?;
        let volume = Self { object, location, disk: None };
        if !trellis_model::names::check_dns1123_subdomain(volume.name()).is_empty() {
            return Err(TransferError::BadRequest("invalid PersistentVolume name"));
        }
        Ok(volume)
    }

    /// Like [`Self::decode`], and mounts a CSI volume.
    pub(crate) async fn open(ctx: &Context, json: &[u8], access: Access) -> Result<Self, TransferError> {
        let object = serde_json::from_slice::<PersistentVolume>(json).ok();
        let Some(object) = object.filter(|object| csi::source(object).is_some()) else {
            return Self::decode(ctx, json);
        };
        let volumes = ctx.agent.csi().ok_or(CsiError::NotCsi)?;
        let lent = volumes.lend(object.metadata.name.as_deref().unwrap_or_default(), access).await?;
        let location = Store::new(&ctx.data_dir).on_disk(&lent.disk);
        Ok(Self { object, location, disk: Some(Arc::new(lent)) })
    }

    pub fn name(&self) -> &str {
        self.object.metadata.name.as_deref().unwrap_or_default()
    }

    /// Read from the disk, which also has the Pods that the API has already forgotten.
    pub fn users(&self, ctx: &Context) -> Result<Vec<User>, TransferError> {
        if let Some(lent) = &self.disk {
            return Ok(lent.pods().into_iter().map(|uid| User::new(ctx, uid)).collect());
        }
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
            users.push(User::new(ctx, uid));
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
