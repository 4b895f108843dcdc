//! Finds the images of an OCI layout.
//!
//! `docker save` and `ctr export` write the registry's whole index but only some of its blobs, and list signatures
//! and attestations beside the images.

use super::{DockerImage, Found, IMAGES_MAX, LAYERS_MAX, MANIFESTS_MAX, Parts};
use crate::{
    ImageError,
    manifest::{Descriptor, Document},
    platform::{Platform, Rank},
    pull::INDEX_DEPTH_MAX,
};

const FULL_NAME: &str = "io.containerd.image.name";
/// A full name or only a tag, depending on the tool.
const REF_NAME: &str = "org.opencontainers.image.ref.name";
/// Annotations of entries that describe another manifest.
const REFERRER: [&str; 2] = ["vnd.docker.reference.type", "io.containerd.manifest.subject"];

/// The platform variants of one image.
#[derive(Default)]
struct Variants {
    /// Those whose blobs are all present; without a rank if this node cannot run them.
    complete: Vec<(Option<Rank>, Found)>,
    /// The first blob that another variant lacks.
    missing: Option<String>,
}

/// For each name in the index, the variant that fits this node best.
pub(super) fn images(parts: &Parts<'_>) -> Result<Vec<Found>, ImageError> {
    let index: Document = parts.json("index.json")?;
    // `docker save` writes both formats; its own file has the names.
    let docker: Vec<DockerImage> = if parts.has("manifest.json") { parts.json("manifest.json")? } else { Vec::new() };
    let mut groups: Vec<(Option<String>, Option<String>, Variants)> = Vec::new();
    let mut read = 0;
    for descriptor in index.manifests.unwrap_or_default() {
        let name = descriptor.annotation(FULL_NAME).or(descriptor.annotation(REF_NAME)).cloned();
        // Entries without a name are variants of one image if they state a platform.
        let own = (name.is_none() && descriptor.platform.is_none()).then(|| descriptor.digest.clone());
        let at = groups.iter().position(|group| group.0 == name && group.1 == own).unwrap_or(groups.len());
        if at == groups.len() {
            groups.push((name, own, Variants::default()));
        }
        let (variants, top) = (&mut groups[at].2, descriptor.digest.clone());
        let known = variants.complete.len();
        collect(parts, descriptor, 0, &mut read, variants)?;
        for (_, image) in &mut variants.complete[known..] {
            image.index_digest = Some(top.clone());
        }
    }
    let (mut found, mut missing) = (Vec::new(), None);
    for (name, _, variants) in groups {
        if let (true, Some(path)) = (variants.complete.is_empty(), variants.missing) {
            if name.is_some() {
                return Err(parts.missing(&path));
            }
            missing.get_or_insert(path);
        }
        let best = variants.complete.iter().filter_map(|(rank, _)| *rank).min();
        // A foreign variant is better than none: the node may have an emulator.
        let chosen = variants.complete.into_iter().filter(|(rank, _)| *rank == best);
        for (_, mut image) in chosen.take(if best.is_some() { usize::MAX } else { 1 }) {
            parts.few_enough(found.len() + 1, "images for this machine", IMAGES_MAX)?;
            let tags = docker.iter().filter(|d| d.config == image.config).flat_map(|d| d.repo_tags.iter().flatten());
            image.names = tags.cloned().collect();
            match &name {
                Some(name) if name.contains([':', '/']) => image.names.push(name.clone()),
                Some(tag) if image.names.is_empty() => image.names.push(name_for_tag(&image, tag)),
                _ => {}
            }
            found.push(image);
        }
    }
    match missing {
        Some(path) if found.is_empty() => Err(parts.missing(&path)),
        _ => Ok(found),
    }
}

/// A tag alone names no repository, so the image gets one that cannot be mistaken for a public one.
fn name_for_tag(image: &Found, tag: &str) -> String {
    let id: String = image.config.rsplit('/').next().unwrap_or_default().chars().take(12).collect();
    format!("localhost/import-{id}:{tag}")
}

fn collect(
    parts: &Parts<'_>,
    descriptor: Descriptor,
    depth: usize,
    read: &mut usize,
    variants: &mut Variants,
) -> Result<(), ImageError> {
    *read += 1;
    parts.few_enough(*read, "manifests", MANIFESTS_MAX)?;
    let is_referrer = REFERRER.iter().any(|key| descriptor.annotation(key).is_some())
        || descriptor.platform.as_ref().is_some_and(|p| p.os == "unknown");
    if is_referrer || !descriptor.is(&["manifest", "index"]) || depth > INDEX_DEPTH_MAX {
        return Ok(());
    }
    let path = parts.blob_path(&descriptor.digest)?;
    if parts.find(&path).is_err() {
        variants.missing.get_or_insert(path);
        return Ok(());
    }
    let document: Document = parts.blob(&descriptor.digest)?;
    for inner in document.manifests.unwrap_or_default() {
        collect(parts, inner, depth + 1, read, variants)?;
    }
    let layers = document.layers;
    let Some(config) = document.config.filter(|c| c.is(&["image.config", "container.image", "octet-stream"])) else {
        return Ok(());
    };
    if !layers.iter().all(|layer| layer.is(&["tar"])) {
        return Ok(());
    }
    parts.few_enough(layers.len(), "layers in one image", LAYERS_MAX)?;
    let layers = layers.into_iter().map(|layer| Ok((parts.blob_path(&layer.digest)?, Some(layer.digest))));
    let image = Found {
        names: Vec::new(),
        config: parts.blob_path(&config.digest)?,
        config_digest: Some(config.digest),
        manifest_digest: Some(descriptor.digest),
        index_digest: None,
        layers: layers.collect::<Result<_, ImageError>>()?,
    };
    let blobs = || image.layers.iter().map(|(path, _)| path).chain(std::iter::once(&image.config));
    if let Some(path) = blobs().find(|path| parts.find(path).is_err()).cloned() {
        variants.missing.get_or_insert(path);
        return Ok(());
    }
    let platform = descriptor.platform.map_or_else(|| parts.json::<Platform>(&image.config), Ok)?;
    variants.complete.push((platform.rank(), image));
    Ok(())
}
