//! Gives a new node the images that were imported to the others.
//!
//! Agents keep only unpacked layers, so there is no archive to import again. Instead, this copies from their stores
//! before the new agent starts. A store has `images/ID.json` for each image, and immutable `layers/DIFF_ID/`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    base::{files, progress::Progress},
};

const STORE: &str = "data/node-agent/images";
const RECORD_VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    id: String,
    names: BTreeSet<String>,
    diff_ids: Vec<String>,
    #[serde(default)]
    imported: bool,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

struct Image {
    store: PathBuf,
    written: SystemTime,
    record: Record,
}

/// The node works without an image, so a failure is only reported.
pub(super) fn copy_imported(lab: &Namespaces, node: &str, progress: &Progress) {
    let store = |node: &str| lab.layout().node(node).path(STORE);
    let found = lab.topology().nodes.iter().flat_map(|other| imported(&store(&other.name)));
    for image in newest(found.collect()) {
        let name = image.record.names.first().unwrap_or(&image.record.id).escape_debug();
        progress.now(&format!("copying {name}"));
        match image.copy_to(&store(node)) {
            Ok(()) => progress.done(&format!("{name} copied to {node}")),
            Err(error) => progress.done(&format!("Warning: cannot copy {name} to {node}; import it again: {error}")),
        }
    }
}

/// `records` are the files of a node's `images`, one after another.
pub(super) fn imported_ids(records: &str) -> Result<BTreeSet<String>> {
    let records = serde_json::Deserializer::from_str(records).into_iter::<Record>();
    let records: Vec<Record> = records.collect::<Result<_, _>>().map_err(|e| Error::format("an image's record", e))?;
    Ok(records.into_iter().filter(|record| record.imported).map(|record| record.id).collect())
}

fn imported(store: &Path) -> Vec<Image> {
    let entries = fs::read_dir(store.join("images")).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|end| end == "json"));
    // The agent also skips a record that it cannot read.
    let read = |path: PathBuf| {
        let record = trellis_proto::file::read(&path, RECORD_VERSION).ok()??;
        Some(Image { store: store.to_owned(), written: fs::metadata(&path).ok()?.modified().ok()?, record })
    };
    paths.filter_map(read).filter(|image| image.record.imported).collect()
}

/// Each image once. Where nodes disagree, a name goes to the latest import; an image without a name is left out.
fn newest(mut found: Vec<Image>) -> Vec<Image> {
    found.sort_by_key(|image| Reverse(image.written));
    let mut taken = BTreeSet::new();
    let mut by_id = BTreeMap::new();
    for mut image in found {
        let mut names = std::mem::take(&mut image.record.names);
        names.retain(|name| taken.insert(name.clone()));
        if !names.is_empty() {
            by_id.entry(image.record.id.clone()).or_insert(image).record.names.extend(names);
        }
    }
    by_id.into_values().collect()
}

impl Image {
    /// The record comes last: the agent deletes layers that have none.
    fn copy_to(&self, store: &Path) -> Result<()> {
        files::create_private(&store.join("images"))?;
        let layers = store.join("layers");
        for diff_id in &self.record.diff_ids {
            let name = hex(diff_id)?;
            if layers.join(name).exists() {
                continue;
            }
            let (source, copy) = (self.store.join("layers").join(name), files::Temporary::create(&layers)?);
            files::copy_into([source.clone()], copy.path())?;
            // An agent renames a layer before it deletes its files.
            fs::metadata(&source).map_err(Error::io(source.display().to_string()))?;
            files::sync_tree(copy.path())?;
            files::rename(&copy.path().join(name), &layers.join(name))?;
        }
        let path = store.join("images").join(format!("{}.json", hex(&self.record.id)?));
        let bytes =
            serde_json::to_vec(&self.record).map_err(io::Error::from).map_err(Error::io("encode the record"))?;
        files::write_atomically(&path, &bytes)?;
        // A copy is not a later import.
        let dated = fs::File::open(&path).and_then(|file| file.set_modified(self.written));
        dated.map_err(Error::io(path.display().to_string()))
    }
}

fn hex(digest: &str) -> Result<&str> {
    let hex = digest.split_once(':').map(|(_, hex)| hex);
    hex.filter(|hex| !hex.is_empty() && hex.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .ok_or_else(|| Error::format(format!("{digest:?}"), "not a digest"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_name_goes_to_its_latest_import() {
        let image = |(seconds, id, names): (u64, &str, &[&str])| {
            let record = serde_json::json!({"version": 1, "id": id, "names": names, "diff_ids": []});
            let written = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            Image { store: PathBuf::new(), written, record: serde_json::from_value(record).unwrap() }
        };
        let found: [(u64, &str, &[&str]); 4] =
            [(1, "a", &["app"]), (2, "b", &["app", "old"]), (4, "c", &["app"]), (3, "c", &["alias"])];
        let chosen = newest(found.map(image).into());
        let shown: Vec<_> =
            chosen.iter().map(|image| format!("{} {:?}", image.record.id, image.record.names)).collect();
        assert_eq!(shown, [r#"b {"old"}"#, r#"c {"alias", "app"}"#]);
    }
}
