//! Images of this node: import of an archive, list, removal.
use crate::{context::Context, image::gc};
use std::{
    io::Write as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};
use tonic::{Status, Streaming};
use trellis_image::{Image, ImageError};
use trellis_image_sharing::Agent as _;
use trellis_proto::api;
use trellis_sandbox::page_cache::Writeback;

/// An archive larger than this is refused: it must lie on the node's disk as a whole.
const ARCHIVE_MAX_BYTES: u64 = 32 << 30;

/// Fewer characters are no id's beginning.
const ID_MIN: usize = 6;

fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join("import")
}

/// Removes what an agent that ended in the middle of an import has left. Before the first import.
pub(crate) async fn tidy(data_dir: &Path) {
    let dir = folder(data_dir);
    let unfinished = dir.clone();
    match tokio::task::spawn_blocking(move || trellis_sandbox::remove_tree(&unfinished)).await {
        Ok(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(dir = %dir.display(), %error, "cannot remove unfinished imports");
        }
        _ => {}
    }
}

/// Takes an archive down to a file, then into the store.
pub async fn import(ctx: &Arc<Context>, mut stream: Streaming<api::ImportRequest>) -> Result<api::ImportReply, Status> {
    let dir = folder(&ctx.data_dir);
    let internal = |e: std::io::Error| Status::internal(format!("{}: {e}", dir.display()));
    tokio::fs::create_dir_all(&dir).await.map_err(internal)?;
    let path = Temporary(dir.join(format!("{}.tar", uuid::Uuid::new_v4().simple())));
    let file = tokio::fs::File::create(&path.0).await.map_err(internal)?;
    let output = Arc::new((file.into_std().await, Writeback::default()));
    let mut received = 0u64;
    while let Some(part) = stream.message().await? {
        received += part.data.len() as u64;
        if received > ARCHIVE_MAX_BYTES {
            return Err(Status::resource_exhausted(format!("the archive exceeds {ARCHIVE_MAX_BYTES} bytes")));
        }
        let output = Arc::clone(&output);
        let written = tokio::task::spawn_blocking(move || {
            let (file, writeback) = &*output;
            (&*file).write_all(&part.data)?;
            writeback.wrote(file, part.data.len() as u64)
        });
        written.await.map_err(|error| internal(error.into()))?.map_err(internal)?;
    }
    drop(output);
    let store = ctx.images.clone();
    let archive = path.0.clone();
    let done = tokio::task::spawn_blocking(move || store.import(&archive)).await;
    let images = done
        .map_err(|_| Status::unavailable("the node agent is shutting down"))?
        .map_err(|e| Status::invalid_argument(e.to_string()))?;
    tracing::info!(received, images = images.len(), "archive imported");
    let warnings = images.iter().filter_map(|image| image.platform_warning()).collect();
    let names: Vec<String> = images.iter().flat_map(|image| image.names.clone()).collect();
    ctx.sharing.override_imports(&names).await;
    ctx.imported.notify_one();
    Ok(api::ImportReply { images: images.iter().map(|i| describe(ctx, i)).collect(), warnings })
}

/// Goes when the call does, whatever happens.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        drop(std::fs::remove_file(&self.0));
    }
}

/// All images.
#[allow(clippy::result_large_err)]
pub fn list(ctx: &Context) -> Result<api::ListImagesReply, Status> {
    let all = ctx.images.list().map_err(|e| Status::internal(e.to_string()))?;
    Ok(api::ListImagesReply { images: all.iter().map(|i| describe(ctx, i)).collect() })
}

/// Removes one of an image's names, or the image, unless a Pod of this node refers to that.
pub async fn remove(ctx: &Arc<Context>, asked: String) -> Result<api::RemoveImageReply, Status> {
    let own = Arc::clone(ctx);
    let removed = tokio::task::spawn_blocking(move || {
        let (store, node, as_of) = (&own.images, &own.node_name, Instant::now());
        let internal = |e: ImageError| Status::internal(e.to_string());
        let named = store.get(&asked).ok().flatten().map(|image| (*image).clone());
        let found = match named {
            Some(image) => Some(image),
            None => {
                let images = store.list().map_err(internal)?;
                let id = complete_id(images.iter().map(|image| image.id.as_str()), &asked)?;
                images.iter().find(|image| Some(image.id.as_str()) == id).cloned()
            }
        };
        let image = found.ok_or_else(|| {
            Status::not_found(format!(
                "node {node} has no image {asked:?}: `trellis image list --node {node}` shows them"
            ))
        })?;
        let in_use = || {
            Status::failed_precondition(format!(
                "a Pod of node {node} uses image {asked:?}: delete it first (`trellis get pods -A --field-selector \
                 spec.nodeName={node}`)"
            ))
        };
        if let Some(name) = trellis_image::normalize(&asked).ok().filter(|name| image.names.contains(name)) {
            if own.users().contains_key(&name) {
                return Err(in_use());
            }
            if store.remove_name(&name).map_err(internal)? {
                tracing::info!(image = name, id = image.id, "removed a name of an image on request");
                let image = api::Image { names: vec![name], ..describe(&own, &image) };
                return Ok(api::RemoveImageReply { image: Some(image) });
            }
        }
        // A container that is begun meanwhile has taken it after `as_of`, and keeps it.
        let used = gc::in_use(store, &own.data_dir).contains(&image.id);
        if used || store.remove(std::slice::from_ref(&image.id), as_of).map_err(internal)?.is_empty() {
            return Err(in_use());
        }
        tracing::info!(image = asked, id = image.id, "removed an image on request");
        Ok(api::RemoveImageReply { image: Some(describe(&own, &image)) })
    });
    let reply = removed.await.map_err(|_| Status::unavailable("the node agent is shutting down"))??;
    ctx.sharing.override_imports(reply.image.as_ref().map_or(&[][..], |image| &image.names)).await;
    Ok(reply)
}

/// The one ID that begins with `prefix`.
fn complete_id<'a>(ids: impl Iterator<Item = &'a str>, prefix: &str) -> Result<Option<&'a str>, Status> {
    let digits = prefix.trim_start_matches("sha256:");
    if digits.len() < ID_MIN {
        return Ok(None);
    }
    let mut matching = ids.filter(|id| id.trim_start_matches("sha256:").starts_with(digits));
    let first = matching.next();
    if matching.next().is_some() {
        return Err(Status::invalid_argument(format!("several image IDs begin with {prefix:?}; give more of the ID")));
    }
    Ok(first)
}

/// Removes the images that neither a Pod of this node nor the request refers to.
pub(crate) async fn prune(
    ctx: &Arc<Context>,
    request: api::PruneImagesRequest,
) -> Result<api::PruneImagesReply, Status> {
    let own = Arc::clone(ctx);
    let pruned = tokio::task::spawn_blocking(move || {
        let (store, as_of) = (&own.images, Instant::now());
        let mut used = gc::in_use(store, &own.data_dir);
        used.extend(request.keep.iter().filter_map(|name| Some(store.summary(name)?.id)));
        let mut unused = store.list()?;
        unused.retain(|image| {
            !used.contains(&image.id) && (request.imported || !image.imported || image.names.is_empty())
        });
        if !request.dry_run {
            let gone = store.remove(&unused.iter().map(|image| image.id.clone()).collect::<Vec<_>>(), as_of)?;
            unused.retain(|image| gone.contains(&image.id));
            tracing::info!(images = ?gone, "pruned images on request");
        }
        Ok::<_, ImageError>((unused, request.dry_run))
    });
    let pruned = pruned.await.map_err(|_| Status::unavailable("the node agent is shutting down"))?;
    let (images, dry_run) = pruned.map_err(|error| Status::internal(error.to_string()))?;
    if !dry_run {
        let names: Vec<String> = images.iter().flat_map(|image| image.names.clone()).collect();
        ctx.sharing.override_imports(&names).await;
    }
    Ok(api::PruneImagesReply { images: images.iter().map(|image| describe(ctx, image)).collect() })
}

fn describe(ctx: &Context, image: &Image) -> api::Image {
    api::Image {
        node: ctx.node_name.clone(),
        names: image.names.clone(),
        id: image.id.clone(),
        digest: image.manifest_digest.clone(),
        size_bytes: image.size_bytes,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_part_of_an_id_must_name_one_image() {
        let complete = |prefix| complete_id(["sha256:abcdef01", "sha256:abcdef23"].into_iter(), prefix);
        for unique in ["abcdef2", "sha256:abcdef23"] {
            assert_eq!(complete(unique).unwrap(), Some("sha256:abcdef23"));
        }
        for unknown in ["sha256:", "sha256:a", "", "012345"] {
            assert_eq!(complete(unknown).unwrap(), None, "{unknown}");
        }
        assert_eq!(complete("abcdef").unwrap_err().code(), tonic::Code::InvalidArgument);
    }

    #[tokio::test]
    async fn what_a_killed_agent_left_of_an_import_goes() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder(data.path())).unwrap();
        std::fs::write(folder(data.path()).join("half.tar"), "half").unwrap();
        tidy(data.path()).await;
        assert!(!folder(data.path()).exists());
    }
}
