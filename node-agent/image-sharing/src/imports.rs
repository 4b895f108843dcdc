//! Imports for all nodes that this node has missed.
//!
//! The node applies each import once. It remembers that on disk, so that an image that an administrator removes from
//! this node does not come back, and a restored control plane does not bring back an older image.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use trellis_image::Image;
use trellis_proto::api::SharedImage;
use trellis_proto::patience::stretched;

use crate::Sharing;

/// For this long after the agent starts, a Pod with an imported image waits to hear whether there is a newer one.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// By name, the time of the latest import that needs no more work.
type Applied = BTreeMap<String, u64>;

#[derive(Debug)]
pub(crate) struct Imports {
    file: PathBuf,
    applied: Mutex<Applied>,
    /// The IDs of the missed imports, by name. `None` until the control plane was asked.
    missed: watch::Sender<Option<BTreeMap<String, String>>>,
    first_sync_by: Instant,
}

impl Imports {
    pub fn open(directory: &Path) -> Self {
        let file = directory.join("imports.json");
        let applied = std::fs::read(&file).ok().and_then(|json| serde_json::from_slice(&json).ok());
        let first_sync_by = Instant::now() + stretched(FIRST_SYNC_TIMEOUT);
        Self { file, applied: Mutex::new(applied.unwrap_or_default()), missed: watch::Sender::new(None), first_sync_by }
    }

    /// Takes the catalog's imports. `is_done` tells whether one needs no copy.
    pub async fn update(&self, imports: &[SharedImage], is_done: impl Fn(&SharedImage) -> bool) {
        let mut applied = self.applied.lock().await;
        let (next, missed) = classify(&applied, imports, is_done);
        self.missed.send_replace(Some(missed));
        if next == *applied {
            return;
        }
        let (file, json) = (self.file.clone(), serde_json::to_vec(&next).unwrap_or_default());
        let write = move || trellis_atomic_file::write(&file, &json, 0o600);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!(file = %self.file.display(), %error, "cannot record which imports this node has");
        }
        *applied = next;
    }

    /// For a cluster that does not share images.
    pub(crate) fn clear_missed(&self) {
        self.missed.send_replace(Some(BTreeMap::new()));
    }

    pub(crate) fn missed(&self) -> Vec<String> {
        self.missed.borrow().iter().flat_map(BTreeMap::keys).cloned().collect()
    }
}

/// The applied imports, and the IDs of the missed ones.
fn classify(
    applied: &Applied,
    imports: &[SharedImage],
    is_done: impl Fn(&SharedImage) -> bool,
) -> (Applied, BTreeMap<String, String>) {
    let (mut next, mut missed) = (Applied::new(), BTreeMap::new());
    for import in imports.iter().filter(|import| import.all_nodes) {
        let mut latest = applied.get(&import.name).copied().unwrap_or(0);
        if latest < import.unix_millis {
            if is_done(import) {
                latest = import.unix_millis;
            } else {
                missed.insert(import.name.clone(), import.id.clone());
            }
        }
        next.insert(import.name.clone(), latest);
    }
    (next, missed)
}

impl Sharing {
    /// Whether `image` is what its full name stands for, unless this node has missed a newer import.
    pub async fn is_current(&self, name: &str, image: &Image) -> bool {
        let missed = &self.imports.missed;
        if image.imported && missed.borrow().is_none() {
            let mut changes = missed.subscribe();
            let asked = async { drop(changes.wait_for(Option::is_some).await) };
            drop(tokio::time::timeout_at(self.imports.first_sync_by, asked).await);
        }
        missed.borrow().as_ref().and_then(|missed| missed.get(name)).is_none_or(|id| *id == image.id)
    }

    /// An administrator has imported or removed these names here, which overrides the imports that are known so far.
    pub async fn override_imports(&self, names: &[String]) {
        if let Err(status) = self.sync(Vec::new(), names).await {
            tracing::debug!(error = status.message(), "cannot list the cluster's imports");
        }
        self.images_changed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// See `tests/fixtures/README.md`.
    #[test]
    fn a_released_import_stays_applied() {
        let images = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/level-5/node-agent/images");
        assert_eq!(
            Imports::open(&images).applied.into_inner().get("trellis.local/fixture:1"),
            Some(&1_798_714_279_397)
        );
    }

    #[test]
    fn each_import_is_applied_once_and_only_a_newer_one_follows() {
        let import = |unix_millis, all_nodes| {
            [SharedImage { name: "app".into(), id: "id".into(), unix_millis, all_nodes, ..SharedImage::default() }]
        };
        let is_missed =
            |applied: &Applied, imports: &[SharedImage]| !classify(applied, imports, |_| false).1.is_empty();
        assert!(is_missed(&Applied::new(), &import(10, true)));
        assert!(!is_missed(&Applied::new(), &import(10, false)), "it was for other nodes");
        let (applied, missed) = classify(&Applied::new(), &import(10, true), |_| true);
        assert!(missed.is_empty());
        assert!(!is_missed(&applied, &import(10, true)), "it was removed from this node");
        assert!(!is_missed(&applied, &import(5, true)), "the control plane was restored");
        assert_eq!(classify(&applied, &import(5, true), |_| true).0, applied);
        assert!(is_missed(&applied, &import(11, true)));
    }
}
