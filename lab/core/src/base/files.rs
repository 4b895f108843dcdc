//! File operations that are atomic, and durable when they return.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    panic::resume_unwind,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};

use crate::{
    Error, Result,
    base::error::{indented, require_success},
};

/// Marks what only an interrupted command leaves behind.
const TEMPORARY_PREFIX: &str = ".tmp-";

fn io_error(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    Error::io(format!("{verb} {}", path.display()))
}

/// The name is unique, because the `cp` of a killed command may still be writing to the previous one.
pub(crate) fn temporary_path(parent: &Path) -> PathBuf {
    parent.join(format!("{TEMPORARY_PREFIX}{:016x}", rand::random::<u64>()))
}

/// A private directory that is removed on drop, unless it was renamed.
pub(crate) struct Temporary(PathBuf);

impl Temporary {
    pub(crate) fn create(parent: &Path) -> Result<Self> {
        let path = temporary_path(parent);
        create_private(&path).map(|()| Self(path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // The next command tries again.
        let _ = trellis_sandbox::cleanup::remove_tree(&self.0);
    }
}

/// For directories that hold the cluster's keys.
pub(crate) fn create_private(directory: &Path) -> Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(io_error("create", directory))
}

pub(crate) fn leftovers(parent: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let temporary = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(TEMPORARY_PREFIX));
    temporary.map(|entry| entry.path()).collect()
}

pub(crate) fn remove_leftovers(parent: &Path) {
    leftovers(parent).into_iter().map(Temporary).for_each(drop);
}

/// Keeps owners, modes, hard links, holes, devices and extended attributes, all of which image layers have. File
/// systems that can share blocks between files copy nothing.
pub(crate) fn copy_into(sources: impl IntoIterator<Item = PathBuf>, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory).map_err(io_error("create", directory))?;
    let sources: Vec<PathBuf> = sources.into_iter().collect();
    if sources.is_empty() {
        return Ok(());
    }
    let mut command = Command::new("cp");
    command.args(["--archive", "--reflink=auto", "--target-directory"]).arg(directory).arg("--").args(sources);
    let output = command.stdin(Stdio::null()).output().map_err(Error::io("run cp"))?;
    let what = format!("copying to {}", directory.display());
    require_success(what, output, |stderr| indented(stderr.lines().take(3))).map(drop)
}

/// Calls `visit` for the path and everything below it, children first, until it fails.
fn walk(path: &Path, visit: &mut dyn FnMut(&Path, &fs::Metadata) -> io::Result<()>) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            walk(&entry?.path(), visit)?;
        }
    }
    visit(path, &metadata)
}

pub(crate) fn sync_tree(directory: &Path) -> Result<()> {
    /// Beyond this, syncing the whole file system is likely to be faster than syncing each file.
    const MAX_FILES: usize = 1000;
    /// Concurrent syncs share the journal's commits.
    const THREADS: usize = 32;
    let sync = || {
        let mut paths = Vec::new();
        walk(directory, &mut |path, metadata| {
            if paths.len() <= MAX_FILES && (metadata.is_file() || metadata.is_dir()) {
                paths.push(path.to_owned());
            }
            Ok(())
        })?;
        if paths.len() > MAX_FILES {
            return Ok(rustix::fs::syncfs(File::open(directory)?)?);
        }
        let sync_all = |paths: &[PathBuf]| paths.iter().try_for_each(|path| File::open(path)?.sync_all());
        thread::scope(|scope| {
            let shares = paths.chunks(paths.len().div_ceil(THREADS).max(1));
            let threads: Vec<_> = shares.map(|share| scope.spawn(move || sync_all(share))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    };
    sync().map_err(io_error("sync", directory))
}

/// Blocks that are shared with other files count too.
pub(crate) fn allocated_bytes(directory: &Path) -> Result<u64> {
    let mut bytes = 0;
    let walked = walk(directory, &mut |_, metadata| {
        bytes += metadata.blocks() * 512;
        Ok(())
    });
    walked.map(|()| bytes).map_err(io_error("read", directory))
}

pub(crate) fn sync_parent(path: &Path) -> Result<()> {
    let parent = path.parent().unwrap_or(path);
    File::open(parent).and_then(|directory| directory.sync_all()).map_err(io_error("sync", parent))
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(io_error("rename", from))?;
    sync_parent(to)
}

/// The file is readable by its owner only.
pub(crate) fn write_atomically(path: &Path, bytes: &[u8]) -> Result<()> {
    trellis_proto::node_config::write_private(path, bytes).map_err(io_error("write", path))
}

/// Makes `target` a copy of `source`, or removes it if `source` does not exist.
pub(crate) fn replace_or_remove(source: &Path, target: &Path) -> Result<()> {
    match fs::read(source) {
        Ok(bytes) => write_atomically(target, &bytes),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("read", source)(error)),
        Err(_) if target.exists() => fs::remove_file(target).map_err(io_error("remove", target)),
        Err(_) => Ok(()),
    }
}

/// An interruption leaves the directory whole, or a leftover under another name.
pub(crate) fn remove_atomically(directory: &Path) -> Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    discard(directory).map(Temporary).map(drop)
}

/// Turns the directory into a leftover, for [`remove_leftovers`]. Returns its new path.
pub(crate) fn discard(directory: &Path) -> Result<PathBuf> {
    let trash = temporary_path(directory.parent().unwrap_or(directory));
    rename(directory, &trash).map(|()| trash)
}
