//! The space on the file systems of the Pods' claims. A directory on a shared disk reports that whole disk, as a local
//! volume does in Kubernetes.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use trellis_model::storage;
use trellis_proto::patience::stretched;

use super::exposition::Exposition;
use crate::context::Context;
use crate::state::persist::PodDir;
use crate::volume::probe::Probes;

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

    pub(crate) fn inodes_used(&self) -> u64 {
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

pub(super) struct Collector(Probes<FileSystem>);

impl Collector {
    pub fn new() -> Self {
        Self(Probes::new(stretched(TIMEOUT)))
    }

    /// Leaves out each volume whose file system does not answer in time.
    pub async fn get(&self, ctx: &Context) -> Vec<VolumeStats> {
        let mut measurements = Vec::new();
        for view in ctx.registry.all() {
            let directory = PodDir::new(&ctx.data_dir, view.uid()).volumes();
            let of_drivers = ctx.csi.paths(view.uid());
            for (volume, claim) in storage::claims_of(&view.pod) {
                let path = of_drivers.get(&volume.name).cloned().unwrap_or_else(|| directory.join(&volume.name));
                let (pod_uid, name) = (view.uid().to_owned(), volume.name.clone());
                let namespace = view.pod.metadata.namespace.clone().unwrap_or_default();
                measurements.push(async move {
                    let file_system = self.0.get(path, FileSystem::of).await?;
                    Some(VolumeStats { pod_uid, name, namespace, claim, file_system })
                });
            }
        }
        futures::future::join_all(measurements).await.into_iter().flatten().collect()
    }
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
