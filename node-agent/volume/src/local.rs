//! Folders: emptyDir on disk or in memory, hostPath's checks; and taking them away again.
use super::VolumeError;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, HostPathVolumeSource, Pod, Volume};
use rustix::{
    fs::{Gid, chown},
    mount::{MountFlags, UnmountFlags},
};
use std::{
    ffi::CString,
    fs, io,
    os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt},
    path::Path,
};
use trellis_model::Quantity;

/// `source` with a sizeLimit of at most `memory_bytes`, if it is in memory.
pub fn capped(source: &EmptyDirVolumeSource, memory_bytes: i64) -> EmptyDirVolumeSource {
    let mut capped = source.clone();
    if is_in_memory(source) {
        let own = source.size_limit.as_ref().and_then(|q| Quantity::parse(&q.0).ok()).map(Quantity::bytes);
        let bytes = own.filter(|bytes| *bytes > 0).map_or(memory_bytes, |bytes| bytes.min(memory_bytes));
        capped.size_limit.get_or_insert_default().0 = bytes.to_string();
    }
    capped
}

/// Who may use a volume's directory.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    /// Without the setgid bit, which comes with the group.
    pub mode: u32,
    /// The Pod's `fsGroup`.
    pub group: Option<u32>,
}

impl Access {
    /// For a volume that the agent creates. The kubelet's are 0777, or 1777 as the root of a tmpfs.
    pub fn of(volume: &Volume, pod: &Pod) -> Self {
        let group = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.fs_group);
        let is_tmpfs = volume.empty_dir.as_ref().map_or(volume.config_map.is_none(), is_in_memory);
        let mode = if is_tmpfs { 0o1777 } else { 0o777 };
        Self { mode, group: group.and_then(|id| u32::try_from(id).ok()) }
    }

    fn full_mode(self) -> u32 {
        if self.group.is_some() { self.mode | 0o2000 } else { self.mode }
    }
}

fn is_in_memory(source: &EmptyDirVolumeSource) -> bool {
    source.medium.as_deref() == Some("Memory")
}

/// Makes an emptyDir; one that exists is kept with what is in it, and with the owner and mode that
/// the Pod may have given it.
pub fn empty_dir(dir: &Path, volume: &str, source: &EmptyDirVolumeSource, access: Access) -> Result<(), VolumeError> {
    let made = if is_in_memory(source) { tmpfs(dir, source, access) } else { directory(dir, access) };
    made.map_err(|source| VolumeError::Io { volume: volume.to_owned(), path: dir.to_owned(), source })
}

/// Mounts the tmpfs of a secret or projected volume. A directory that an earlier release has filled stays, because
/// containers have it mounted.
pub fn secret_directory(dir: &Path, access: Access) -> io::Result<()> {
    let is_filled = fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    if is_filled { Ok(()) } else { tmpfs(dir, &EmptyDirVolumeSource::default(), access) }
}

fn tmpfs(dir: &Path, source: &EmptyDirVolumeSource, access: Access) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    if is_mount_point(dir)? {
        return Ok(());
    }
    let limit = source.size_limit.as_ref().and_then(|q| Quantity::parse(&q.0).ok()).map(Quantity::bytes);
    let size = limit.filter(|b| *b > 0).map(|b| format!(",size={b}")).unwrap_or_default();
    let gid = access.group.map(|gid| format!(",gid={gid}")).unwrap_or_default();
    let mount = |more: &str| -> io::Result<()> {
        let options = CString::new(format!("mode={:o}{gid}{size}{more}", access.full_mode()))?;
        Ok(rustix::mount::mount("tmpfs", dir, "tmpfs", MountFlags::empty(), options.as_c_str())?)
    };
    // This option needs Linux 6.4.
    mount(",noswap").or_else(|_| mount(""))
}

/// Creates a directory, unless it exists.
#[expect(clippy::disallowed_methods, reason = "a new directory of a Pod")]
pub fn directory(dir: &Path, access: Access) -> io::Result<()> {
    if dir.exists() {
        return Ok(());
    }
    // It gets its name when it is as it should be. No volume's name has a dot.
    let new = dir.with_extension("new");
    fs::create_dir_all(&new)?;
    if let Some(gid) = access.group {
        chown(&new, None, Some(Gid::from_raw(gid)))?;
    }
    fs::set_permissions(&new, fs::Permissions::from_mode(access.full_mode()))?;
    fs::rename(&new, dir)
}

/// Is something mounted on this very folder?
pub fn is_mount_point(dir: &Path) -> io::Result<bool> {
    let parent = dir.parent().unwrap_or(Path::new("/"));
    Ok(fs::metadata(dir)?.dev() != fs::metadata(parent)?.dev())
}

/// Checks what a hostPath names, and makes what `type` lets it make. Without one a missing path becomes a
/// folder, as containerd makes it.
pub fn host_path(volume: &str, source: &HostPathVolumeSource) -> Result<(), VolumeError> {
    let path = Path::new(&source.path);
    let fail = |error| VolumeError::Io { volume: volume.to_owned(), path: path.to_owned(), source: error };
    let kind = source.type_.as_deref().unwrap_or_default();
    match kind {
        "" | "DirectoryOrCreate" if !path.exists() => {
            fs::create_dir_all(path).map_err(fail)?;
            let inherited = fs::metadata(path).map_err(fail)?.mode() & 0o2000;
            fs::set_permissions(path, fs::Permissions::from_mode(0o755 | inherited)).map_err(fail)?;
        }
        "FileOrCreate" if !path.exists() => {
            fs::OpenOptions::new().create(true).append(true).open(path).map_err(fail)?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o644)).map_err(fail)?;
        }
        _ => {}
    }
    let found = fs::metadata(path).map(|m| m.file_type());
    let is = |what: fn(&fs::FileType) -> bool| found.as_ref().is_ok_and(what);
    let (fits, wanted) = match kind {
        "Directory" | "DirectoryOrCreate" => (is(fs::FileType::is_dir), "directory"),
        "File" | "FileOrCreate" => (is(fs::FileType::is_file), "file"),
        "Socket" => (is(FileTypeExt::is_socket), "socket file"),
        "CharDevice" => (is(FileTypeExt::is_char_device), "character device"),
        "BlockDevice" => (is(FileTypeExt::is_block_device), "block device"),
        _ => return found.map(drop).map_err(fail),
    };
    if fits {
        return Ok(());
    }
    Err(VolumeError::HostPath { volume: volume.to_owned(), path: path.to_owned(), wanted })
}

/// Unmounts what is mounted below a Pod's volume folder and removes it. hostPaths do not lie there,
/// and links are not followed.
#[expect(clippy::disallowed_methods, reason = "a Pod's directory, which only links to persistent volumes")]
pub fn remove(dir: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    for entry in entries {
        let entry = entry?;
        let mounted = match entry.file_type()?.is_dir().then(|| is_mount_point(&entry.path())) {
            // An ended container's folder, which is being removed at this moment.
            Some(Err(e)) if e.kind() == io::ErrorKind::NotFound => false,
            other => other.transpose()?.unwrap_or(false),
        };
        if mounted {
            rustix::mount::unmount(entry.path(), UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        }
    }
    match trellis_sandbox::remove_tree(dir) {
        // A container with a Bidirectional mount has left a mount further down.
        Err(error) if matches!(error.kind(), io::ErrorKind::CrossesDevices | io::ErrorKind::ResourceBusy) => {
            trellis_sandbox::mounts::detach_below(&dir.canonicalize()?).map_err(io::Error::other)?;
            trellis_sandbox::remove_tree(dir)
        }
        other => other,
    }
}
