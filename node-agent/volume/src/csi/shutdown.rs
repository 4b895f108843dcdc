//! Unmounts the persistent volumes while the machine shuts down, so that other nodes can use them with any driver.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use trellis_proto::patience::stretched;

use super::mounter::Mounter;
use super::plugin::Plugins;
use super::record::{Record, VolumeId};
use super::registration;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// For each volume, whose driver may have to write out a large cache.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// The CSI volumes of an agent that is no longer running.
#[derive(Debug)]
pub struct Shutdown {
    mounter: Mounter,
    tried: BTreeSet<VolumeId>,
}

impl Shutdown {
    /// Loads the agent's records.
    pub fn new(data_dir: &Path) -> Self {
        // Only a new record needs the kubelet directory.
        Self { mounter: Mounter::open(data_dir, Path::new("")), tried: BTreeSet::new() }
    }

    /// The uids of the Pods that have a persistent volume mounted.
    pub fn pods(&self) -> BTreeSet<String> {
        self.mounted().into_iter().flat_map(|record| record.publications).map(|one| one.pod).collect()
    }

    /// Unmounts the volumes that none of the `running` Pods uses. Returns the unique names of those for which that has
    /// succeeded. Each volume is tried once.
    pub async fn release(&mut self, running: &BTreeSet<String>) -> BTreeSet<String> {
        let mut unused = self.mounted();
        unused.retain(|record| !record.publications.iter().any(|one| running.contains(&one.pod)));
        unused.retain(|record| self.tried.insert(record.id.clone()));
        let attempts = unused.iter().map(|record| self.release_one(record));
        futures::future::join_all(attempts).await.into_iter().flatten().collect()
    }

    async fn release_one(&self, record: &Record) -> Option<String> {
        let plugins = Plugins::default();
        plugins.replace(registration::find_all(&record.kubelet_dir, stretched(HANDSHAKE_TIMEOUT)).await);
        let volume = record.id.unique_name();
        match tokio::time::timeout(RELEASE_TIMEOUT, self.mounter.release(&record.id, &plugins)).await {
            Ok(Ok(())) => return Some(volume),
            Ok(Err(error)) => tracing::warn!(volume, %error, "cannot unmount a CSI volume; it stays on this node"),
            Err(_) => tracing::warn!(volume, "timed out unmounting a CSI volume; it stays on this node"),
        }
        None
    }

    fn mounted(&self) -> Vec<Record> {
        let records = self.mounter.records.lock();
        records.values().filter(|record| record.is_active() && !record.id.is_inline).cloned().collect()
    }
}
