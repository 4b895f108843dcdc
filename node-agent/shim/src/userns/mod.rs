//! A Pod's user namespace.
//!
//! The shim and its helpers stay the node's root. The namespace owns the Pod's network, IPC and UTS namespaces, because
//! a container could not otherwise mount sysfs or mqueue, nor use its capabilities in them.

pub mod mounts;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{Gid, Pid, Uid, setfsgid, setfsuid};
use rustix::io::Errno;
use trellis_sandbox::{SandboxError, process, userns};
use trellis_shim_protocol::userns::{FILE, IdRange};

const OWNED: [(&str, CloneFlags); 3] =
    [("net", CloneFlags::CLONE_NEWNET), ("ipc", CloneFlags::CLONE_NEWIPC), ("uts", CloneFlags::CLONE_NEWUTS)];

#[derive(Clone, Debug)]
pub struct UserNamespace {
    /// The bind mount that keeps it alive.
    pub file: PathBuf,
    pub ids: IdRange,
}

impl UserNamespace {
    /// The caller needs its own mount namespace, and a `/proc` of its PID namespace.
    pub fn create(ids: IdRange, dir: &Path) -> Result<Self, SandboxError> {
        let file = dir.join(FILE);
        let map_and_pin = |child: &Path| {
            for name in ["uid_map", "gid_map"] {
                fs::write(child.join(name), format!("0 {ids} {}", IdRange::LENGTH))?;
            }
            File::create(&file)?;
            Ok(rustix::mount::mount_bind(child.join("ns/user"), &file)?)
        };
        with_child(|| Ok(unshare(CloneFlags::CLONE_NEWUSER)?), map_and_pin)
            .map_err(|e| SandboxError::new("create", "a user namespace", e))?;
        Ok(Self { file, ids })
    }

    /// Moves this process into new network, IPC and UTS namespaces that the Pod's root owns.
    pub(crate) fn enter_owned_namespaces(&self) -> Result<(), SandboxError> {
        let create = || {
            self.join()?;
            Ok(unshare(OWNED.iter().map(|(_, flag)| *flag).collect())?)
        };
        let enter = |child: &Path| {
            for (name, flag) in OWNED {
                setns(File::open(child.join("ns").join(name))?, flag)?;
            }
            Ok(())
        };
        with_child(create, enter).map_err(|e| SandboxError::new("create namespaces in", "the user namespace", e))
    }

    /// Writes as the Pod's root, so that IDs in the value are the Pod's. Which sysctls only the node's root may write
    /// depends on the kernel.
    pub(crate) fn write_sysctl(&self, path: &Path, value: &str) -> io::Result<()> {
        match with_child(|| self.join().and_then(|()| fs::write(path, value)), |_| Ok(())) {
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => fs::write(path, value),
            Err(e) if e.kind() == io::ErrorKind::InvalidInput && path.ends_with("ping_group_range") => {
                Err(io::Error::other("in a user namespace, it must be two group IDs from 0 to 65535"))
            }
            written => written,
        }
    }

    /// An idmapped mount refuses new files from the node's root. Until the result is dropped, this process creates them
    /// as the Pod's root, and keeps its capabilities.
    pub(crate) fn create_files_as_root(&self) -> Result<FileOwner, SandboxError> {
        let error = |e| SandboxError::new("act as the root of", "the user namespace", e);
        let capabilities = rustix::thread::capabilities(None).map_err(error)?;
        let owner = FileOwner(());
        set_file_owner(self.ids.first());
        rustix::thread::set_capabilities(None, capabilities).map_err(error)?;
        Ok(owner)
    }

    fn join(&self) -> io::Result<()> {
        userns::join(File::open(&self.file)?)
    }
}

pub(crate) struct FileOwner(());

impl Drop for FileOwner {
    fn drop(&mut self) {
        set_file_owner(0);
    }
}

fn set_file_owner(id: u32) {
    setfsgid(Gid::from_raw(id));
    setfsuid(Uid::from_raw(id));
}

/// The node's ID for a container's. An unmapped one, which no process can take, counts as the Pod's root.
pub(crate) fn on_node(users: Option<&UserNamespace>, id: u32) -> u32 {
    users.map_or(id, |users| users.ids.on_node(id).unwrap_or(users.ids.first()))
}

/// Runs `setup` in a child process, and then `inspect` with the `/proc` directory of that child.
fn with_child(setup: impl FnOnce() -> io::Result<()>, inspect: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let (mut ours, mut theirs) = UnixStream::pair()?;
    let forked = process::fork_child(&[theirs.as_raw_fd()], move || {
        let errno = setup().map_or_else(|e| e.raw_os_error().unwrap_or(Errno::IO.raw_os_error()), |()| 0);
        let waited = theirs.write_all(&errno.to_ne_bytes()).and_then(|()| theirs.read_to_end(&mut Vec::new()));
        i32::from(waited.is_err())
    });
    let pid = forked.map_err(|e| e.source)?;
    let mut errno = [0; 4];
    let result = ours.read_exact(&mut errno).and_then(|()| match i32::from_ne_bytes(errno) {
        0 => inspect(Path::new(&format!("/proc/{pid}"))),
        errno => Err(io::Error::from_raw_os_error(errno)),
    });
    drop(ours);
    nix::sys::wait::waitpid(Pid::from_raw(pid), None)?;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_id_of_a_pod_is_outside_its_range() {
        for text in ["0", "1000", "65537", "4294901760", "4294967296", "-65536", ""] {
            assert_eq!(IdRange::parse(text), None, "{text}");
        }
        let users = IdRange::parse("131072").map(|ids| UserNamespace { file: PathBuf::new(), ids });
        let mapped = [0, 65_535, 65_536, u32::MAX].map(|id| on_node(users.as_ref(), id));
        assert_eq!(mapped, [131_072, 196_607, 131_072, 131_072]);
        assert_eq!(on_node(None, 70_000), 70_000);
    }
}
