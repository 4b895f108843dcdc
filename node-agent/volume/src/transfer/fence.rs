//! Orders the writes and deletions of a volume. A former leader's request can arrive long after its successor has
//! finished the move, so the node records the store revision of the copy that it installed and refuses older requests.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};
use trellis_proto::file::{self, FileError};

use super::error::TransferError;
use crate::store::remove_record;

const DIRECTORY: &str = "volume-fences";
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    /// Revisions of another cluster, or of an earlier volume with this name, are not comparable.
    uid: String,
    revision: u64,
}

pub(super) struct Fence {
    path: PathBuf,
    uid: String,
}

impl Fence {
    pub fn new(data_dir: &Path, volume: &PersistentVolume) -> Self {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        Self { path: data_dir.join(DIRECTORY).join(name), uid: volume.metadata.uid.clone().unwrap_or_default() }
    }

    pub fn check(&self, revision: u64) -> Result<(), TransferError> {
        if self.revision()? > revision { Err(TransferError::Fenced) } else { Ok(()) }
    }

    /// The revision of the installed copy; 0 if the volume was created on this node. Unlike the fence, it also holds
    /// for a PersistentVolume that a restore created again under its name.
    pub(crate) fn installed_at(&self) -> Result<u64, FileError> {
        Ok(file::read::<Record>(&self.path, VERSION)?.map_or(0, |record| record.revision))
    }

    /// 0 unless this very PersistentVolume was written here.
    pub fn revision(&self) -> Result<u64, FileError> {
        let record = file::read::<Record>(&self.path, VERSION)?;
        Ok(record.filter(|record| record.uid == self.uid).map_or(0, |record| record.revision))
    }

    /// Checks `revision`, and durably refuses older ones from now on.
    pub fn raise(&self, revision: u64) -> Result<(), TransferError> {
        self.check(revision)?;
        self.reset(revision)
    }

    /// For a restore, whose staged data already shows that it is current. A higher revision can only be from a history
    /// that the cluster has lost, and must not keep the restore from finishing.
    pub(crate) fn reset(&self, revision: u64) -> Result<(), TransferError> {
        let directory = self.path.parent().unwrap_or(&self.path);
        std::fs::create_dir_all(directory).map_err(FileError::io(directory))?;
        Ok(file::write(&self.path, &Record { version: VERSION, uid: self.uid.clone(), revision })?)
    }

    /// For a volume whose data is gone from this node.
    pub fn remove(&self) {
        // A leftover record is harmless.
        let _ = remove_record(&self.path);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn older_requests_for_the_same_volume_are_refused() {
        let data = tempfile::tempdir().unwrap();
        let fence = |uid: &str| {
            let volume = serde_json::json!({"metadata": {"name": "pv", "uid": uid}});
            Fence::new(data.path(), &serde_json::from_value(volume).unwrap())
        };
        fence("a").raise(20).unwrap();
        assert!(matches!(fence("a").check(19), Err(TransferError::Fenced)));
        assert!(matches!(fence("a").raise(19), Err(TransferError::Fenced)));
        fence("a").check(20).unwrap();
        fence("b").check(1).unwrap();
        assert_eq!(fence("b").installed_at().unwrap(), 20);
        fence("a").reset(5).unwrap();
        fence("a").raise(6).unwrap();
    }

    #[test]
    fn a_released_record_still_fences() {
        let (released, mut volume) = (crate::fixtures::fixtures(3), PersistentVolume::default());
        volume.metadata.name = Some(crate::fixtures::LEVEL_3_LIMITED_VOLUME.to_owned());
        volume.metadata.uid = Some("0046cd20-c810-4d3f-893b-675457baf01b".to_owned());
        let fence = Fence::new(&released.path().join("node-agent"), &volume);
        assert!(matches!(fence.check(187), Err(TransferError::Fenced)));
        fence.check(188).unwrap();
    }
}
