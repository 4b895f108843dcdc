//! Atomic file replacement: write a temporary file, then rename it over the target.
//!
//! [`write()`] covers the common case. Use [`AtomicFile`] to stream the content, set an owner, choose the temporary name
//! or skip the syncs. [`make_private`] protects a file that the shell has opened for a redirection. On Linux, the crate has
//! no dependencies, so that even the shim can use it.

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write};
#[cfg(unix)]
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// Durably replaces `target` with a file that has exactly this mode, whatever the umask. The directory must exist.
pub fn write(target: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut replacement = AtomicFile::create_for(target, mode)?;
    #[cfg(unix)]
    replacement.file().set_permissions(fs::Permissions::from_mode(mode))?;
    replacement.write_all(content)?;
    replacement.persist(target)
}

/// Options for writing a file that is created with this mode. On Windows, it inherits its directory's permissions instead.
pub fn write_options(#[cfg_attr(windows, expect(unused_variables))] mode: u32) -> OpenOptions {
    let mut options = File::options();
    options.write(true);
    #[cfg(unix)]
    options.mode(mode);
    options
}

/// Takes all access away from the group and others if `stream`, such as standard output, is a regular file. Call it
/// before writing a key there. Terminals, pipes and devices stay as they are.
#[cfg(unix)]
pub fn make_private(stream: impl std::os::fd::AsFd) -> io::Result<()> {
    let file = File::from(stream.as_fd().try_clone_to_owned()?);
    let metadata = file.metadata()?;
    let mode = metadata.permissions().mode();
    if !metadata.is_file() || mode & 0o077 == 0 {
        return Ok(());
    }
    file.set_permissions(fs::Permissions::from_mode(mode & 0o700)).map_err(|error| {
        let message = format!("other users can access the output file, and its mode cannot be changed: {error}");
        io::Error::new(error.kind(), message)
    })
}

/// On Windows, a file inherits its directory's permissions.
#[cfg(windows)]
pub fn make_private(_: impl std::os::windows::io::AsHandle) -> io::Result<()> {
    Ok(())
}

/// The directory that contains `path`. For a bare file name it is `.`, where [`Path::parent`] gives an empty path.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes a file's content durable, as far as its file system can. Use it for a file that the user has placed.
///
/// On macOS, [`File::sync_all`] is `F_FULLFSYNC`, which SMB shares and other network file systems refuse.
pub fn sync(file: &File) -> io::Result<()> {
    cfg_select! {
        target_os = "macos" => or_if_unsupported(file.sync_all(), || Ok(rustix::fs::fsync(file)?)),
        _ => file.sync_all(),
    }
}

/// Makes the creation, renaming or removal of `path` durable. Windows and some network file systems cannot do that.
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    if cfg!(windows) {
        return Ok(());
    }
    let directory = File::open(directory_of(path))?;
    or_if_unsupported(sync(&directory), || Ok(()))
}

/// Calls `fallback` if the file system does not have the operation. A failed write stays an error.
fn or_if_unsupported(result: io::Result<()>, fallback: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    // The standard library gives these no kind.
    const ENOTTY: i32 = 25;
    const ENOTSUP: i32 = if cfg!(target_os = "macos") { 45 } else { 95 };
    let Err(error) = result else { return Ok(()) };
    let is_unsupported = matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput)
        || matches!(error.raw_os_error(), Some(ENOTTY | ENOTSUP));
    if is_unsupported { fallback() } else { Err(error) }
}

/// Takes the removal or renaming of a file that does not exist for a success.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// A temporary file that is removed on drop, unless it has replaced its target.
///
/// The umask applies to the `mode` of every constructor. None of them follows a symbolic link at the temporary path.
#[derive(Debug)]
pub struct AtomicFile {
    file: File,
    temporary: PathBuf,
    is_renamed: bool,
}

impl AtomicFile {
    /// Creates `TARGET.RANDOM.tmp`. Concurrent writers do not share the name, and another user cannot take it in advance.
    pub fn create_for(target: &Path, mode: u32) -> io::Result<Self> {
        // The standard library seeds the hasher's keys from the kernel, and changes them for each instance.
        let random = RandomState::new().hash_one(());
        let mut temporary = target.as_os_str().to_owned();
        temporary.push(format!(".{random:016x}.tmp"));
        Self::create(temporary, mode)
    }

    /// Creates `temporary`, which must not exist.
    pub fn create(temporary: impl Into<PathBuf>, mode: u32) -> io::Result<Self> {
        let temporary = temporary.into();
        let file = write_options(mode).create_new(true).open(&temporary)?;
        Ok(Self { file, temporary, is_renamed: false })
    }

    /// Creates `temporary` in place of any file that a crash left there. With a fixed name, such files do not
    /// accumulate, but there must be only one writer at a time.
    pub fn recreate(temporary: &Path, mode: u32) -> io::Result<Self> {
        match Self::create(temporary, mode) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(temporary)?;
                Self::create(temporary, mode)
            }
            created => created,
        }
    }

    /// The open file, for example to set its owner.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Syncs the file, renames it to `target` and syncs the directory. A power failure leaves the old or the new content.
    pub fn persist(self, target: &Path) -> io::Result<()> {
        sync(&self.file)?;
        self.rename(target)?;
        sync_directory_of(target)
    }

    /// As [`Self::persist`], but fails with [`io::ErrorKind::AlreadyExists`] instead of replacing anything.
    pub fn persist_new(self, target: &Path) -> io::Result<()> {
        sync(&self.file)?;
        match fs::hard_link(&self.temporary, target) {
            Ok(()) => drop(self),
            Err(_) if target.symlink_metadata().is_ok() => return Err(io::ErrorKind::AlreadyExists.into()),
            // Not every file system has hard links.
            Err(_) => self.rename(target)?,
        }
        sync_directory_of(target)
    }

    /// Renames the file to `target` without syncing. Readers see the old or the new content, but a power failure can
    /// leave an empty file.
    pub fn rename(mut self, target: &Path) -> io::Result<()> {
        fs::rename(&self.temporary, target)?;
        self.is_renamed = true;
        Ok(())
    }
}

impl Write for AtomicFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if !self.is_renamed {
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn file_count(directory: &Path) -> usize {
        fs::read_dir(directory).unwrap().count()
    }

    #[test]
    fn write_replaces_the_content_and_sets_the_exact_mode() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("file");
        for (content, mode) in [("a long text", 0o600), ("short", 0o666)] {
            write(&target, content.as_bytes(), mode).unwrap();
            assert_eq!(fs::read_to_string(&target).unwrap(), content);
            assert_eq!(target.metadata().unwrap().permissions().mode() & 0o777, mode);
            assert_eq!(file_count(directory.path()), 1);
        }
    }

    #[test]
    fn concurrent_writers_leave_the_target_unchanged_until_one_persists() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("file");
        fs::write(&target, "old").unwrap();
        let [mut abandoned, mut finished] = [(); 2].map(|()| AtomicFile::create_for(&target, 0o600).unwrap());
        finished.write_all(b"new").unwrap();
        abandoned.write_all(b"partial").unwrap();
        drop(abandoned);
        assert_eq!(fs::read_to_string(&target).unwrap(), "old");
        finished.persist(&target).unwrap();
        assert_eq!(fs::read_to_string(&target).unwrap(), "new");
        assert_eq!(file_count(directory.path()), 1);
    }

    #[test]
    fn persist_new_keeps_a_file_that_appeared_meanwhile() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("file");
        let [mut first, second] = [(); 2].map(|()| AtomicFile::create_for(&target, 0o600).unwrap());
        first.write_all(b"first").unwrap();
        first.persist_new(&target).unwrap();
        assert_eq!(second.persist_new(&target).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(&target).unwrap(), "first");
        assert_eq!(file_count(directory.path()), 1);
    }

    #[test]
    fn only_a_regular_file_is_made_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let mode_afterwards = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
            make_private(File::open(path).unwrap()).unwrap();
            path.metadata().unwrap().permissions().mode() & 0o777
        };
        fs::write(&path, "").unwrap();
        assert_eq!([0o644, 0o660, 0o400].map(|mode| mode_afterwards(&path, mode)), [0o600, 0o600, 0o400]);
        assert_eq!(mode_afterwards(directory.path(), 0o755), 0o755);
    }

    #[test]
    fn a_failed_rename_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("directory");
        fs::create_dir(&target).unwrap();
        assert_eq!(write(&target, b"text", 0o600).unwrap_err().kind(), io::ErrorKind::IsADirectory);
        assert_eq!(file_count(directory.path()), 1);
    }

    #[test]
    fn only_recreate_replaces_a_leftover_and_it_does_not_follow_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let [target, temporary, other] = ["file", "file.new", "other"].map(|name| directory.path().join(name));
        fs::write(&other, "other").unwrap();
        std::os::unix::fs::symlink(&other, &temporary).unwrap();
        assert_eq!(AtomicFile::create(&temporary, 0o600).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert!(temporary.is_symlink());

        let mut replacement = AtomicFile::recreate(&temporary, 0o600).unwrap();
        replacement.write_all(b"new").unwrap();
        replacement.rename(&target).unwrap();
        assert_eq!([target, other].map(|path| fs::read_to_string(path).unwrap()), ["new", "other"]);
    }

    #[test]
    fn only_a_sync_that_the_file_system_lacks_falls_back() {
        let after = |code| or_if_unsupported(Err(io::Error::from_raw_os_error(code)), || Ok(()));
        for (name, code) in [("EINVAL", 22), ("ENOTTY", 25), ("ENOTSUP", 95)] {
            assert!(after(code).is_ok(), "{name}");
        }
        for (name, code) in [("EIO", 5), ("ENOSPC", 28), ("EDQUOT", 122)] {
            assert_eq!(after(code).unwrap_err().raw_os_error(), Some(code), "{name}");
        }
        // procfs refuses to sync its directories.
        sync_directory_of(Path::new("/proc/version")).unwrap();
    }

    #[test]
    fn a_bare_file_name_is_in_the_current_directory() {
        for (path, directory) in [("file", "."), ("./file", "."), ("a/file", "a"), ("/file", "/")] {
            assert_eq!(directory_of(Path::new(path)), Path::new(directory), "{path}");
        }
    }
}
