//! With `[survival]`: records the data that a wipe erases, and then gives it up, as an operator would.

use trellis_model::{
    host_data,
    k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod},
    storage,
};

use super::Runner;
use crate::{
    Result,
    backend::Durability,
    cluster::up,
    lifecycle,
    objects::{self, Metadata, PodState, Workload, text},
    record::{ErasedData, FaultKind, FaultRecord},
    report::printable,
};

/// A claim's volume that only a wiped node had.
pub(super) struct LostVolume {
    node: String,
    namespace: String,
    claim: String,
    volume: PersistentVolume,
}

impl LostVolume {
    fn is_used_by(&self, pod: &Pod) -> bool {
        let mut claims = objects::volumes(pod).filter_map(|volume| volume.persistent_volume_claim.as_ref());
        pod.namespace() == self.namespace && claims.any(|claim| claim.claim_name == self.claim)
    }

    /// The directory of a static volume.
    fn path(&self) -> Option<&str> {
        if storage::provisioned_on(&self.volume).is_some() {
            return None;
        }
        let spec = self.volume.spec.as_ref()?;
        let local = spec.local.as_ref().map(|source| source.path.as_str());
        local.or(spec.host_path.as_ref().map(|source| source.path.as_str()))
    }
}

impl Runner<'_> {
    /// Call it before the wipe.
    pub(super) fn record_erased_data(&self, record: &mut FaultRecord) -> Result<Vec<LostVolume>> {
        if !self.judges_wipe(record) {
            return Ok(Vec::new());
        }
        let volumes = self.lost_volumes(record)?;
        let observed = self.observed.lock();
        let is_hit = |pod: &&Pod| record.nodes.iter().any(|node| node == objects::node_of(pod));
        let mut erased = Vec::new();
        for pod in observed.history.objects.pods().filter(is_hit).filter(|pod| PodState::of(pod) == PodState::Ready) {
            let claims = volumes.iter().filter(|lost| lost.is_used_by(pod));
            let mut names = Vec::from_iter(claims.map(|lost| format!("volume {}", lost.claim)));
            let paths = host_data::volumes(objects::pod_spec(pod)).filter_map(|volume| volume.host_path.as_ref());
            let on_disk = paths.filter(|source| self.is_on_disk(objects::node_of(pod), &source.path));
            names.extend(on_disk.map(|source| format!("hostPath {}", source.path)));
            erased.extend(names.into_iter().map(|name| ErasedData { workload: Workload::of(pod), name }));
        }
        record.erased = erased;
        Ok(volumes)
    }

    /// Until then, no Pod starts on a volume whose directory is missing.
    pub(super) fn replace_lost_volumes(&mut self, record: usize, volumes: &[LostVolume]) -> Result<()> {
        for lost in volumes {
            let what = format!("an empty volume for claim {}/{}", lost.namespace, lost.claim);
            self.wait(&what, || self.replace(lost).map_err(|error| error.to_string()))?;
            let how = match lost.path() {
                Some(path) => format!("created the empty directory {path}"),
                None => "gave it an empty one, as `trellis volume abandon` does".to_owned(),
            };
            let LostVolume { node, namespace, claim, .. } = lost;
            let note = printable(&format!("Claim {namespace}/{claim} lost its volume with {node}. The test {how}."));
            self.progress.done(&format!("    {note}"));
            self.faults[record].notes.push(note);
        }
        Ok(())
    }

    fn replace(&self, lost: &LostVolume) -> Result<()> {
        let Some(path) = lost.path() else { return self.api.lab_api()?.abandon_volume(lost.volume.name()) };
        // The mode of a provisioned volume.
        let argv = ["mkdir", "-p", "-m", "777", "--", path];
        let output = self.lab.require_lab("a wipe")?.run(&lost.node, &argv, &Default::default())?;
        up::succeeded(&format!("creating {path} on {}", lost.node), &output)
    }

    /// Without `[survival]` nothing would judge the loss, so the Pods must stay down.
    fn judges_wipe(&self, record: &FaultRecord) -> bool {
        record.kind == FaultKind::Wipe && self.scenario.survival.is_some()
    }

    fn is_on_disk(&self, node: &str, path: &str) -> bool {
        self.lab.durability(node, path.as_ref()) == Durability::Disk
    }

    fn lost_volumes(&self, record: &FaultRecord) -> Result<Vec<LostVolume>> {
        let nodes = self.api.list::<Node>("", "")?;
        let mut lost = Vec::new();
        for volume in self.api.list::<PersistentVolume>("", "")? {
            let has_data =
                |node: &&String| host_data::is_unpinned(&volume) || lifecycle::is_only_on(&volume, node, &nodes);
            let Some(node) = record.nodes.iter().find(has_data) else { continue };
            let Some(claim) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { continue };
            if storage::volume_phase(&volume) == "Bound" {
                let namespace = text(&claim.namespace).to_owned();
                let claim = text(&claim.name).to_owned();
                lost.push(LostVolume { node: node.clone(), namespace, claim, volume });
            }
        }
        lost.retain(|lost| match lost.path() {
            Some(path) => self.is_on_disk(&lost.node, path),
            None => storage::provisioned_on(&lost.volume).is_some(),
        });
        Ok(lost)
    }
}
