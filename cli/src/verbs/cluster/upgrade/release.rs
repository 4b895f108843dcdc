//! A release's tarball, verified and wrapped in an image: importing one is the way to send a file to any released agent.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use serde_json::json;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use super::plan::Version;
use crate::verbs::temporary_file;

/// Where the image has [`SCRIPT`].
pub(super) const SCRIPT_PATH: &str = "/upgrade.sh";
/// Where the Pod mounts the node's root. The image has no programs, only links to the node's.
pub(super) const NODE_ROOT: &str = "/node";
const SCRIPT: &str = include_str!("upgrade.sh");
const MAX_TARBALL_BYTES: u64 = 1 << 30;
const MAX_UNPACKED_BYTES: u64 = 8 << 30;
const MAX_CHECKSUMS_BYTES: u64 = 1 << 20;
const REQUIRED: [&str; 6] = [
    "install.sh",
    "bin/trellis",
    "bin/trellis-control-plane",
    "bin/trellis-netd",
    "bin/trellis-node-agent",
    "bin/trellis-shim",
];

#[derive(Debug, thiserror::Error)]
pub(super) enum ReleaseError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is not a regular file of at most {} GiB", MAX_TARBALL_BYTES >> 30)]
    Size,
    #[error("it has no checksum; put the release's SHA256SUMS, or {0}.sha256, in the same directory")]
    NoChecksum(String),
    #[error("wrong checksum: {} expects {expected}, but it has {actual}", list.display())]
    WrongChecksum { list: PathBuf, expected: String, actual: String },
    #[error("it is not a release: it must contain one directory, named trellis-VERSION-MACHINE-linux")]
    NotRelease,
    #[error("it is not a release: it has no {0}")]
    Incomplete(&'static str),
}

#[derive(Debug)]
pub(super) struct Release {
    pub version: Version,
    /// As Kubernetes names it.
    pub architecture: &'static str,
    pub sha256: String,
    file: File,
}

impl Release {
    /// Verifies the checksum before it reads the contents. Blocks.
    pub(crate) fn open(path: &Path) -> Result<Self, ReleaseError> {
        let metadata = fs::metadata(path)?;
        if !metadata.is_file() || metadata.len() > MAX_TARBALL_BYTES {
            return Err(ReleaseError::Size);
        }
        let file = File::open(path)?;
        let sha256 = digest(&file)?;
        verify(path, &sha256)?;
        let (version, architecture) = identify(&file)?;
        Ok(Self { version, architecture, sha256, file })
    }

    pub(crate) fn image_name(&self) -> String {
        format!("trellis.invalid/upgrade:{}-{}", self.version, &self.sha256[..12])
    }

    /// An archive in Docker's format, in an unnamed file. Blocks.
    pub(crate) fn image(&self) -> io::Result<File> {
        let mut layer = Builder::new(temporary_file()?);
        append_file(&mut layer, "release.tar.gz", &self.file)?;
        append_text(&mut layer, &SCRIPT_PATH[1..], SCRIPT)?;
        for name in ["bin", "lib", "lib64", "sbin", "usr"] {
            layer.append_link(&mut header(EntryType::Symlink, 0), name, format!("{NODE_ROOT}/{name}"))?;
        }
        let layer = layer.into_inner()?;
        let config = json!({"architecture": self.architecture, "os": "linux",
            "config": {"Env": ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", digest(&layer)?)]}});
        let manifest = json!([{"Config": "config.json", "RepoTags": [self.image_name()], "Layers": ["layer.tar"]}]);
        let mut image = Builder::new(temporary_file()?);
        append_text(&mut image, "manifest.json", &manifest.to_string())?;
        append_text(&mut image, "config.json", &config.to_string())?;
        append_file(&mut image, "layer.tar", &layer)?;
        image.into_inner()
    }
}

fn digest(mut file: &File) -> io::Result<String> {
    let mut hasher = Sha256::new();
    file.rewind()?;
    io::copy(&mut file, &mut hasher)?;
    Ok(format!("{:x}", hasher.finalize()))
}

/// Every list next to the tarball that names it must agree, and one must exist.
fn verify(path: &Path, actual: &str) -> Result<(), ReleaseError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut is_listed = false;
    for list in [path.with_file_name("SHA256SUMS"), path.with_file_name(format!("{name}.sha256"))] {
        let text = match trellis_proto::text::read_file(&list, MAX_CHECKSUMS_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            read => read.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", list.display())))?,
        };
        let entries = text.lines().filter_map(|line| line.split_once(' '));
        for (expected, _) in entries.filter(|(_, listed)| listed.trim_start_matches([' ', '*']) == name) {
            if !expected.eq_ignore_ascii_case(actual) {
                let expected = expected.chars().take(64).collect();
                return Err(ReleaseError::WrongChecksum { list, expected, actual: actual.to_owned() });
            }
            is_listed = true;
        }
    }
    if is_listed { Ok(()) } else { Err(ReleaseError::NoChecksum(name)) }
}

/// By the directory in it, since a file can be renamed.
fn identify(mut file: &File) -> Result<(Version, &'static str), ReleaseError> {
    file.rewind()?;
    let mut archive = tar::Archive::new(GzDecoder::new(file).take(MAX_UNPACKED_BYTES));
    let (mut top, mut missing) = (None, BTreeSet::from(REQUIRED));
    for entry in archive.entries()? {
        let path = entry?.path()?.to_string_lossy().into_owned();
        let (directory, inside) = path.split_once('/').unwrap_or((&path, ""));
        if *top.get_or_insert_with(|| directory.to_owned()) != directory {
            return Err(ReleaseError::NotRelease);
        }
        missing.retain(|name| *name != inside);
    }
    let identity = top.as_deref().and_then(parse_name).ok_or(ReleaseError::NotRelease)?;
    missing.first().map_or(Ok(identity), |name| Err(ReleaseError::Incomplete(name)))
}

fn parse_name(directory: &str) -> Option<(Version, &'static str)> {
    let (version, machine) = directory.strip_prefix("trellis-")?.strip_suffix("-linux")?.split_once('-')?;
    let architecture = match machine {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        _ => return None,
    };
    Some((Version::parse(version)?, architecture))
}

fn header(kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

fn append_text(archive: &mut Builder<File>, name: &str, text: &str) -> io::Result<()> {
    archive.append_data(&mut header(EntryType::Regular, text.len() as u64), name, text.as_bytes())
}

fn append_file(archive: &mut Builder<File>, name: &str, mut file: &File) -> io::Result<()> {
    file.rewind()?;
    archive.append_data(&mut header(EntryType::Regular, file.metadata()?.len()), name, file)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use flate2::{Compression, write::GzEncoder};

    use super::*;

    /// Returns its path and checksum.
    fn tarball(directory: &Path, top: &str, files: &[&str]) -> (PathBuf, String) {
        let path = directory.join("release.tar.gz");
        let mut archive = Builder::new(GzEncoder::new(File::create(&path).unwrap(), Compression::fast()));
        for name in files {
            archive.append_data(&mut header(EntryType::Regular, 0), format!("{top}/{name}"), io::empty()).unwrap();
        }
        archive.into_inner().unwrap().finish().unwrap();
        let sum = digest(&File::open(&path).unwrap()).unwrap();
        (path, sum)
    }

    #[test]
    fn a_tarball_needs_a_matching_checksum() {
        let dir = tempfile::tempdir().unwrap();
        let (path, sum) = tarball(dir.path(), "trellis-0.5.1-aarch64-linux", &REQUIRED);
        let open_with = |list: &str, line: String| {
            fs::write(dir.path().join(list), line).unwrap();
            Release::open(&path)
        };
        let of_another = open_with("SHA256SUMS", format!("{sum}  other.tar.gz\n"));
        assert!(matches!(of_another, Err(ReleaseError::NoChecksum(_))));
        let release = open_with("release.tar.gz.sha256", format!("{sum} *release.tar.gz\n")).unwrap();
        assert_eq!((release.version.to_string().as_str(), release.architecture), ("0.5.1", "arm64"));
        let contradicted = open_with("SHA256SUMS", format!("{}  release.tar.gz\n", "0".repeat(64)));
        assert!(matches!(contradicted, Err(ReleaseError::WrongChecksum { .. })));
    }

    #[test]
    fn other_tarballs_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (top, files, problem) in [
            ("trellis-0.5.0-x86_64-linux", &REQUIRED[..5], "has no bin/trellis-shim"),
            ("trellis-0.5.0-mips-linux", &REQUIRED[..], "one directory"),
            ("trellis-0.5.0-x86_64-linux", &REQUIRED[..0], "one directory"),
        ] {
            let (path, _) = tarball(dir.path(), top, files);
            let error = identify(&File::open(path).unwrap()).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }
}
