//! Volumes that come from images: a Pod's `image` volumes, and the `VOLUME`s of a container's own image.
use super::{Step, images::Request, volumes::places};
use crate::volume::declared::{self, Declared};
use crate::{evidence::pull::Attempt, image, pod::backoff::Backoff, volume};
use k8s_openapi::api::core::v1::{Container, ImageVolumeSource};
use oci_spec::runtime::Spec;
use std::{path::Path, sync::Arc};
use tokio::sync::watch;
use trellis_image::Image;

/// Mounts the image volumes that are not mounted yet. A failed pull is retried with back-off, or when `retry`
/// changes; dropping its sender cancels.
pub(crate) async fn mount_all(step: &Step, mut retry: watch::Receiver<()>) -> Result<(), String> {
    for v in step.pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()) {
        let Some(source) = &v.image else { continue };
        let dir = places(step).of(v);
        if volume::local::is_mount_point(&dir).unwrap_or(false) {
            continue;
        }
        let failed = |why: String| format!("MountVolume.SetUp failed for volume {:?} : {why}", v.name);
        let mut open = retry.clone();
        let cancelled = async move { while open.changed().await.is_ok() {} };
        let pulled = async {
            let mut backoff = Backoff::standard();
            loop {
                match pull(step, source).await {
                    Ok(image) => return image,
                    Err(why) => step.note(true, "FailedMount", failed(why), None),
                }
                drop(tokio::time::timeout(backoff.advance(), retry.changed()).await);
            }
        };
        let image = tokio::select! {
            biased;
            () = cancelled => return Err(failed("the Pod is stopping".to_owned())),
            image = pulled => image,
        };
        let mounted = tokio::task::spawn_blocking(move || volume::image::mount(&dir, &image)).await;
        mounted.map_err(|e| failed(e.to_string()))?.map_err(|e| failed(e.to_string()))?;
    }
    Ok(())
}

/// Copies the image's `VOLUME`s and adds their mounts to the spec. They lie beside `upper`, the container's writable
/// layer after [`Image::lend`]. Blocks.
pub(super) fn add_declared(step: &Step, c: &Container, image: &Image, upper: &Path, spec: &mut Spec) -> Declared {
    let mut paths = image.config.config().as_ref().and_then(|config| config.volumes().clone()).unwrap_or_default();
    if paths.is_empty() {
        return Declared::default();
    }
    let Some(dir) = upper.parent() else {
        return Declared {
            in_root: paths.iter().map(|path| Path::new("/").join(path)).collect(),
            ..Declared::default()
        };
    };
    paths.sort();
    let lent = upper.exists().then(|| upper.to_owned());
    let layers: Vec<_> = lent.into_iter().chain(image.stack()).collect();
    let all = spec.mounts_mut().get_or_insert_default();
    let binds = all.iter().filter(|mount| mount.typ().as_deref() == Some("bind"));
    let mounted: Vec<_> = binds.map(|mount| mount.destination().clone()).collect();
    let declared = declared::create(declared::Request { paths: &paths, layers: &layers, mounted: &mounted, dir });
    // First, so that they cover no other mount.
    all.splice(0..0, declared.mounts.iter().cloned());
    for warning in &declared.warnings {
        step.note(true, "ImageVolumeIgnored", warning.clone(), Some(&c.name));
    }
    declared
}

async fn pull(step: &Step, source: &ImageVolumeSource) -> Result<Arc<Image>, String> {
    let name = source.reference.clone().unwrap_or_default();
    let policy = image::policy(&Container {
        image: source.reference.clone(),
        image_pull_policy: source.pull_policy.clone(),
        ..Container::default()
    });
    let attempt = Attempt { name: &name, policy, was_present: false, credentials: 0 };
    let mut request = Request { step, container: None, attempt, tell: Arc::new(|_: String| {}) };
    let pulled = request.obtain().await.map(|(image, _)| image);
    pulled.map_err(|error| format!("{}: {}", image::reason(&error), image::failure(&name, &error)))
}
