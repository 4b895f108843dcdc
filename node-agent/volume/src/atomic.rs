//! Replacing a folder's content at once, the way Kubernetes' AtomicWriter does, so that software
//! that watches `..data` works unchanged:
//!
//! ```text
//! volume/..2026_11_21_10_00_00.123456789/app.conf    the files
//! volume/..data -> ..2026_11_21_10_00_00.123456789   replaced by rename: the moment of change
//! volume/app.conf -> ..data/app.conf                 what the container opens
//! ```
//!
//! Removing a mount point unmounts what a container has there. So mount points of nested volumes, and the directories
//! above them, are real entries outside `..data` that updates leave alone.
use super::local::{self, Access};
use super::payload::{File, Payload};
use rustix::fs::{Gid, Uid, chown};
use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
};

const DATA: &str = "..data";
const DATA_NEXT: &str = "..data_tmp";

/// Mount points inside a volume: `true` for a directory, `false` for what may be a file.
pub type MountPoints = BTreeMap<PathBuf, bool>;

/// Makes `dir` hold `payload`; `group` owns it where fsGroup is set. Answers whether anything changed.
pub fn write(dir: &Path, payload: &Payload, group: Option<u32>, nested: &MountPoints) -> io::Result<bool> {
    local::directory(dir, Access { mode: 0o755, group })?;
    if current(dir).as_ref() == Some(&masked(payload, group)) {
        publish(dir, payload, group, nested)?;
        return Ok(false);
    }
    // No name comes twice: some programs notice a change only by the link's target.
    let fresh = jiff::Timestamp::now().strftime("..%Y_%m_%d_%H_%M_%S.%9f").to_string();
    let root = dir.join(&fresh);
    fs::create_dir(&root)?;
    own(&root, group, 0o755, true)?;
    for (path, file) in payload {
        let target = root.join(path);
        if let Some(parent) = target.parent() {
            fs::create_dir_all(parent)?;
            let mut up = Some(parent);
            while let Some(folder) = up.filter(|f| *f != root) {
                own(folder, group, 0o755, true)?;
                up = folder.parent();
            }
        }
        write_file(&target, file, group)?;
    }
    let old = fs::read_link(dir.join(DATA)).ok();
    drop(fs::remove_file(dir.join(DATA_NEXT)));
    symlink(&fresh, dir.join(DATA_NEXT))?;
    fs::rename(dir.join(DATA_NEXT), dir.join(DATA))?;
    publish(dir, payload, group, nested)?;
    remove_stale(dir, &fresh)?;
    tracing::debug!(dir = %dir.display(), was = ?old, "volume content replaced");
    Ok(true)
}

/// A new file is private until it has its owner and mode.
fn write_file(path: &Path, file: &File, group: Option<u32>) -> io::Result<()> {
    fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?.write_all(&file.data)?;
    if let Some(user) = file.owner {
        chown(path, Some(Uid::from_raw(user)), None)?;
    }
    own(path, group, file.mode, false)
}

/// Kubernetes gives fsGroup read access, and set-gid on folders.
fn own(path: &Path, group: Option<u32>, mode: u32, folder: bool) -> io::Result<()> {
    let mode = mode_with_group(mode, group, folder);
    if let Some(gid) = group {
        chown(path, None, Some(Gid::from_raw(gid)))?;
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

fn mode_with_group(mode: u32, group: Option<u32>, folder: bool) -> u32 {
    match (group, folder) {
        (None, _) => mode,
        (Some(_), false) => mode | 0o440,
        (Some(_), true) => mode | 0o2550,
    }
}

fn masked(payload: &Payload, group: Option<u32>) -> Payload {
    let mut out = payload.clone();
    for file in out.values_mut() {
        file.mode = mode_with_group(file.mode, group, false);
        file.owner.get_or_insert_with(|| rustix::process::geteuid().as_raw());
    }
    out
}

/// What `..data` holds now; `None` where there is nothing whole.
fn current(dir: &Path) -> Option<Payload> {
    let root = dir.join(fs::read_link(dir.join(DATA)).ok()?);
    let mut out = Payload::new();
    collect(&root, "", &mut out).ok()?;
    Some(out)
}

fn collect(root: &Path, below: &str, out: &mut Payload) -> io::Result<()> {
    for entry in fs::read_dir(root.join(below))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = if below.is_empty() { name } else { format!("{below}/{name}") };
        let meta = entry.metadata()?;
        if meta.is_dir() {
            collect(root, &path, out)?;
        } else {
            let file = File { data: fs::read(entry.path())?, mode: meta.mode() & 0o7777, owner: Some(meta.uid()) };
            out.insert(path, file);
        }
    }
    Ok(())
}

/// Makes each file visible under its own path, through a link as near the top as the mount points allow.
fn publish(dir: &Path, payload: &Payload, group: Option<u32>, nested: &MountPoints) -> io::Result<()> {
    let existing_is_fine = |result: io::Result<()>| match result {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    };
    for (path, file) in payload {
        let (mut prefix, mut up) = (PathBuf::new(), PathBuf::new());
        for name in Path::new(path) {
            prefix.push(name);
            let entry = dir.join(&prefix);
            if entry.is_symlink() {
                break;
            } else if !nested.keys().any(|point| point.starts_with(&prefix)) {
                existing_is_fine(symlink(up.join(DATA).join(&prefix), &entry))?;
                break;
            } else if prefix != Path::new(path) || nested.get(&prefix) != Some(&false) || entry.is_dir() {
                existing_is_fine(fs::create_dir(&entry).and_then(|()| own(&entry, group, 0o755, true)))?;
            } else if fs::read(&entry).ok().as_ref() != Some(&file.data) {
                // In place, for containers that mount nothing over this file.
                write_file(&entry, file, group)?;
            }
            up.push("..");
        }
    }
    for point in nested.keys().filter(|point| !payload.keys().any(|path| Path::new(path) == *point)) {
        if dir.join(point).symlink_metadata().is_ok_and(|meta| meta.is_file() && meta.len() > 0) {
            fs::write(dir.join(point), "")?;
        }
    }
    Ok(())
}

/// Removes earlier versions and the links to files that are gone, and nothing that could be a mount point.
fn remove_stale(dir: &Path, fresh: &str) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (name, path, kind) = (entry.file_name(), entry.path(), entry.file_type()?);
        if name == DATA || name == fresh || (kind.is_dir() && trellis_sandbox::cleanup::is_mount_root(&path)) {
            continue;
        } else if kind.is_dir() && name.as_encoded_bytes().starts_with(b"..") {
            trellis_sandbox::remove_tree(&path)?;
        } else if kind.is_dir() {
            remove_stale(&path, fresh)?;
        } else if kind.is_symlink() && !path.exists() {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}
