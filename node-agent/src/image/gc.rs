//! When images go: every minute the store is asked to keep within its limits, and told which
//! images Pods of this node refer to. What it decides stands in [`trellis_image::gc`].
use crate::context::Context;
use crate::state::persist::{self, PodDir};
use k8s_openapi::api::core::v1::Pod;
use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};
use trellis_image::{
    Image, ImageStore,
    gc::{Collected, Limits},
};
use trellis_pod_machine::event::Note;
use trellis_pod_machine::machine::Persisted;

/// A kubelet looks every 5 minutes; a small disk fills faster than that.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// Looks for ever.
pub async fn run(ctx: Arc<Context>, limits: Limits) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let (store, data) = (ctx.images.clone(), ctx.data_dir.clone());
        let done = tokio::task::spawn_blocking(move || store.collect(&limits, || in_use(&store, &data))).await;
        match done {
            Ok(Ok(done)) => tell(&ctx, &done, &limits),
            Ok(Err(error)) => tracing::error!(%error, "cannot collect unused images"),
            // The agent is ending.
            Err(_) => return,
        }
    }
}

fn tell(ctx: &Context, done: &Collected, limits: &Limits) {
    let note = |warning, reason, message| ctx.recorder.node(Note { warning, reason, message, container: None });
    if !done.removed.is_empty() {
        ctx.sharing.images_changed();
        let freed = done.after.available_bytes.saturating_sub(done.before.available_bytes);
        let text = format!(
            "removed {} unused images, {freed} bytes; the file system was {} % full and is {} % full: {}",
            done.removed.len(),
            done.before.used_percent(),
            done.after.used_percent(),
            done.removed.join(", ")
        );
        note(false, "ImagesRemoved", text);
    }
    if done.missing_bytes > 0 {
        let text = format!(
            "the file system is {} % full (limit {} %), and no unused image is left to be removed: \
             remove data, or give the node a larger disk",
            done.after.used_percent(),
            limits.high_percent
        );
        note(true, "FreeDiskSpaceFailed", text);
    }
}

/// The images that Pods of this node refer to, by what lies on disk: every Pod has its folder
/// before anything is begun for it, and keeps it as long as it exists, also while the agent is not
/// yet aware of it.
pub(crate) fn in_use(store: &ImageStore, data: &Path) -> BTreeSet<String> {
    let all = store.list().unwrap_or_default();
    let mut used = BTreeSet::new();
    for uid in persist::known_uids(data) {
        let dir = PodDir::new(data, &uid);
        let spec = persist::read_json::<Pod>(&dir.object()).and_then(|p| p.spec).unwrap_or_default();
        let containers = spec.init_containers.iter().flatten().chain(&spec.containers).map(|c| &c.image);
        let ephemeral = spec.ephemeral_containers.iter().flatten().map(|c| &c.image);
        let volumes = || spec.volumes.iter().flatten().filter_map(|v| Some((&v.name, v.image.as_ref()?)));
        for name in containers.chain(ephemeral).chain(volumes().map(|(_, source)| &source.reference)).flatten() {
            used.extend(store.get(name).ok().flatten().map(|i| i.id.clone()));
        }
        used.extend(volumes().filter_map(|(name, _)| crate::volume::image::mounted_id(&dir.volumes().join(name))));
        // A tag may have moved on since the container was made.
        if let Some(state) = persist::read_json::<Persisted>(&dir.state()) {
            for id in state.image_ids() {
                used.extend(all.iter().filter(|i| is(i, id)).map(|i| i.id.clone()));
            }
        }
    }
    used
}

/// Is this image what `imageID` in status names?
pub(crate) fn is(image: &Image, image_id: &str) -> bool {
    let digest = image_id.rsplit('@').next().unwrap_or(image_id);
    let manifests = image.earlier_manifests.iter().chain([&image.manifest_digest]);
    manifests.chain([&image.id]).any(|known| !known.is_empty() && digest == known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_keeps_its_image_also_when_that_came_again_with_another_manifest() {
        let image = Image {
            id: "sha256:c".into(),
            manifest_digest: "sha256:m2".into(),
            earlier_manifests: vec!["sha256:m1".into()],
            served: Default::default(),
            names: vec![],
            size_bytes: 0,
            layers: vec![],
            layer_bytes: vec![],
            imported: false,
            lent: vec![],
            config: Arc::default(),
        };
        for id in ["sha256:c", "r:5000/a@sha256:m1", "r:5000/a@sha256:m2"] {
            assert!(is(&image, id), "{id}");
        }
        assert!(!is(&image, "r:5000/a@sha256:m3") && !is(&image, ""));
    }
}
