//! A large image: the demo's, with four more layers of generated files that compress about as programs do.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde::Deserialize;
use trellis_lab_core::base::text_file::read_json;

use super::registry::ADDRESS;
use crate::{
    Error, Result, run_command,
    workload::{
        image::{self, Entry, Kind},
        web,
    },
};

/// 34,000 files in 320 MB.
const FILES_PER_100_MB: usize = 10_625;
const FILES_PER_DIRECTORY: usize = 20;
/// Of the files and of the bytes.
const LAYER_PERCENTAGES: [usize; 4] = [40, 30, 20, 10];
/// One file in this many is large. The large ones have half of the bytes.
const LARGE_FILE_PERIOD: usize = 100;
/// What gzip makes of [`Content`].
const COMPRESSED_SHARE: f64 = 0.4;

/// An image in an OCI layout directory.
#[derive(Clone, Debug)]
pub(super) struct LargeImage {
    /// Its name in the benchmark's registry.
    pub name: String,
    pub manifest_digest: String,
    pub layers: Vec<PathBuf>,
    pub files: usize,
    compressed_bytes: u64,
    directory: PathBuf,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    size: u64,
}

#[derive(Deserialize)]
struct Index {
    manifests: [Descriptor; 1],
}

#[derive(Deserialize)]
struct Manifest {
    layers: Vec<Descriptor>,
}

impl LargeImage {
    /// Writes an image of about `megabytes`, compressed, below `parent`. Each seed gives other layers.
    pub fn generate(parent: &Path, megabytes: u32, seed: u64) -> Result<Self> {
        let (mut image, mut content, mut files) = (web::image()?, Content::new(seed), 0);
        image.name = format!("{ADDRESS}/bench/large:{seed}");
        for (number, percent) in LAYER_PERCENTAGES.into_iter().enumerate() {
            let count = megabytes as usize * FILES_PER_100_MB * percent / 10_000;
            let bytes = f64::from(megabytes) * 1e6 / COMPRESSED_SHARE * percent as f64 / 100.0;
            image.layers.push(layer(&format!("layer{number}"), count, bytes as usize, &mut content));
            files += count;
        }
        let directory = parent.join(format!("image{seed}"));
        let archive = directory.with_extension("tar");
        fs::create_dir_all(&directory).map_err(Error::io(directory.display().to_string()))?;
        image::write(&image, &archive)?;
        run_command(Command::new("tar").arg("xf").arg(&archive).arg("-C").arg(&directory))?;
        fs::remove_file(&archive).map_err(Error::io(archive.display().to_string()))?;

        let Index { manifests: [descriptor] } = read_json(&directory.join("index.json"))?;
        let Manifest { layers } = read_json(&blob(&directory, &descriptor.digest))?;
        Ok(Self {
            name: image.name,
            manifest_digest: descriptor.digest,
            compressed_bytes: layers.iter().map(|layer| layer.size).sum(),
            layers: layers.iter().map(|layer| blob(&directory, &layer.digest)).collect(),
            files,
            directory,
        })
    }

    /// `None` unless the image has this blob.
    pub fn blob(&self, digest: &str) -> Option<PathBuf> {
        let is_digest = digest.strip_prefix("sha256:")?.bytes().all(|byte| byte.is_ascii_hexdigit());
        Some(blob(&self.directory, digest)).filter(|path| is_digest && path.is_file())
    }

    /// Compressed.
    pub(crate) fn megabytes(&self) -> u64 {
        self.compressed_bytes / 1_000_000
    }
}

fn blob(directory: &Path, digest: &str) -> PathBuf {
    directory.join("blobs").join(digest.replace(':', "/"))
}

fn layer(root: &str, files: usize, bytes: usize, content: &mut Content) -> Vec<Entry> {
    let large_files = files.div_ceil(LARGE_FILE_PERIOD);
    let mut entries = vec![Entry::folder(root, 0)];
    for number in 0..files {
        let directory = format!("{root}/{}", number / FILES_PER_DIRECTORY);
        if number.is_multiple_of(FILES_PER_DIRECTORY) {
            entries.push(Entry::folder(&directory, 0));
        }
        let sharing = if number.is_multiple_of(LARGE_FILE_PERIOD) { large_files } else { files - large_files };
        let kind = Kind::File(content.take(bytes / 2 / sharing));
        entries.push(Entry { path: format!("{directory}/{number}"), mode: 0o644, owner: 0, kind });
    }
    entries
}

/// Words of 16 bytes. Three in four repeat one of the last 256 new words.
struct Content {
    state: u64,
    recent: [u128; 256],
}

impl Content {
    fn new(seed: u64) -> Self {
        Self { state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1, recent: [0; 256] }
    }

    /// Xorshift.
    fn random(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    fn take(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(length + size_of::<u128>());
        while bytes.len() < length {
            let [slot, choice, ..] = self.random().to_be_bytes();
            if choice.is_multiple_of(4) {
                self.recent[usize::from(slot)] = u128::from(self.random()) << 64 | u128::from(self.random());
            }
            bytes.extend_from_slice(&self.recent[usize::from(slot)].to_le_bytes());
        }
        bytes.truncate(length);
        bytes
    }
}
