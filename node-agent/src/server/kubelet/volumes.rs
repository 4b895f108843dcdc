//! The space on the file systems of the Pods' claims. A directory on a shared disk reports that whole disk, as a local
//! volume does in Kubernetes.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use trellis_model::storage;
use trellis_proto::patience::stretched;

use super::exposition::Exposition;
use crate::context::Context;
use crate::pod::persist::PodDir;

const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FileSystem {
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    pub used_bytes: u64,
    pub inodes: u64,
    pub inodes_free: u64,
}

impl FileSystem {
    /// Blocks.
    pub fn of(path: &Path) -> Option<Self> {
        let stats = rustix::fs::statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        Some(Self {
            capacity_bytes: bytes(stats.f_blocks),
            available_bytes: bytes(stats.f_bavail),
            used_bytes: bytes(stats.f_blocks.saturating_sub(stats.f_bfree)),
            inodes: stats.f_files,
            inodes_free: stats.f_ffree,
        })
    }

    pub fn inodes_used(&self) -> u64 {
        self.inodes.saturating_sub(self.inodes_free)
    }
}

#[derive(Debug)]
pub(super) struct VolumeStats {
    pub pod_uid: String,
    pub name: String,
    pub namespace: String,
    pub claim: String,
    pub file_system: FileSystem,
}

/// Measures on one thread at a time, because a network file system can hang.
pub(super) struct Collector(Arc<Semaphore>);

impl Collector {
    pub fn new() -> Self {
        Self(Arc::new(Semaphore::new(1)))
    }

    /// Empty if a file system does not answer in time.
    pub async fn get(&self, ctx: &Arc<Context>) -> Vec<VolumeStats> {
        let (ctx, turn) = (Arc::clone(ctx), Arc::clone(&self.0));
        let measuring = async move {
            let permit = turn.acquire_owned().await.ok()?;
            let measure = move || {
                let _permit = permit;
                measure(&ctx)
            };
            tokio::task::spawn_blocking(measure).await.ok()
        };
        tokio::time::timeout(stretched(TIMEOUT), measuring).await.ok().flatten().unwrap_or_default()
    }
}

fn measure(ctx: &Context) -> Vec<VolumeStats> {
    let mut all = Vec::new();
    for view in ctx.registry.all() {
        let directory = PodDir::new(&ctx.data_dir, view.uid()).volumes();
        let of_drivers = ctx.csi.paths(view.uid());
        for (volume, claim) in storage::claims_of(&view.pod) {
            let path = of_drivers.get(&volume.name).cloned().unwrap_or_else(|| directory.join(&volume.name));
            let Some(file_system) = FileSystem::of(&path) else { continue };
            let (pod_uid, namespace) = (view.uid().to_owned(), view.pod.metadata.namespace.clone().unwrap_or_default());
            all.push(VolumeStats { pod_uid, name: volume.name.clone(), namespace, claim, file_system });
        }
    }
    all
}

/// Writes `kubelet_volume_stats_*`, once for each claim.
pub(super) fn write(out: &mut Exposition, volumes: &[VolumeStats]) {
    type Value = fn(&FileSystem) -> u64;
    let metrics: [(&str, &str, Value); 6] = [
        ("kubelet_volume_stats_capacity_bytes", "The size of the volume's file system", |fs| fs.capacity_bytes),
        ("kubelet_volume_stats_available_bytes", "Free space on it", |fs| fs.available_bytes),
        ("kubelet_volume_stats_used_bytes", "Used space on it", |fs| fs.used_bytes),
        ("kubelet_volume_stats_inodes", "Its inodes", |fs| fs.inodes),
        ("kubelet_volume_stats_inodes_free", "Its free inodes", |fs| fs.inodes_free),
        ("kubelet_volume_stats_inodes_used", "Its used inodes", FileSystem::inodes_used),
    ];
    for (name, help, value) in metrics {
        let (mut family, mut seen) = (out.gauge(name, help), BTreeSet::new());
        for volume in volumes.iter().filter(|volume| seen.insert((&volume.namespace, &volume.claim))) {
            let labels = [("namespace", &*volume.namespace), ("persistentvolumeclaim", &*volume.claim)];
            family.sample(&labels, value(&volume.file_system));
        }
    }
}
