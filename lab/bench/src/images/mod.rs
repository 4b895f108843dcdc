//! Large images: a pull, a copy from another node, and a failover without the registry.

pub(crate) mod failover;
mod generated;
pub(crate) mod pull;
mod registry;

use std::{fs, path::Path, time::Duration};

use trellis_model::Resource;

use self::generated::LargeImage;
pub(crate) use self::registry::ADDRESS as REGISTRY;
use crate::{Bench, Error, Result, cluster::Api, workloads::starts::name_of};

const LIMIT: Duration = Duration::from_secs(300);

/// Calls `measure` with a directory on the nodes' file system, and removes that afterwards.
fn with_directory(bench: &mut Bench<'_>, measure: fn(&mut Bench<'_>, &Path) -> Result<()>) -> Result<()> {
    let directory = bench.lab.layout().root.join("large-images");
    fs::create_dir_all(&directory).map_err(Error::io(directory.display().to_string()))?;
    let measured = measure(bench, &directory);
    measured.and(fs::remove_dir_all(&directory).map_err(Error::io(directory.display().to_string())))
}

/// The nodes that report the image, so that others can copy it from them.
fn holders(api: &Api, image: &LargeImage) -> Result<Vec<String>> {
    let mut holders = Vec::new();
    for node in api.wait(api.objects(Resource::Node, "").list())?.items {
        let images = node["status"]["images"].as_array().into_iter().flatten();
        if images.filter_map(|entry| entry["names"].as_array()).flatten().any(|name| *name == *image.name) {
            holders.push(name_of(&node).to_owned());
        }
    }
    Ok(holders)
}

/// Flushes the file system, so that no measurement pays for the writes of the one before.
fn sync(directory: &Path) -> Result<()> {
    let synced = fs::File::open(directory).and_then(|file| Ok(rustix::fs::syncfs(file)?));
    synced.map_err(Error::io(format!("sync {}", directory.display())))
}
