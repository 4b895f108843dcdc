//! The disks themselves: sparse ext4 images in the lab's directory.
//!
//! ```text
//! disks/HANDLE.ext4                  the disk
//! nodes/NODE/lab/disks/HANDLE.ext4   a hard link, while it is attached to NODE, which sees it in /run/lab/disks
//! ```
//!
//! The node's plugin mounts the link through a loop device. To *fence* a disk is to shrink its loop devices, so that
//! all their I/O fails: what was synced stays, and the rest is lost. Nothing else is safe. Killing the writers syncs the
//! file system, and shutting it down can lose an acknowledged write.
//!
//! Devices are always found by the image's inode, and no number is stored, because the machine reuses them at once. So
//! a rebooted node keeps its attachment and makes a new device, and the attacher has no state of its own.
//!
//! A plugin checks its link *after* it has made the device, and a detach fences *after* it has removed the link. So a
//! node that was frozen halfway either sees the detach, or mounts a fenced device.
//!
//! A VM cannot see its link, which then only records the attachment. It reaches the disk through an NBD server, and the
//! fence is the end of that server.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Serialize;
use trellis_model::names::check_dns1123_subdomain;
use trellis_sandbox::{
    faults::{freeze_file_system, thaw_file_system},
    loop_device::LoopDevice,
    mountinfo::MountTable,
};

use crate::{
    Error, Result,
    base::{
        error::{if_exists, ignore_missing},
        files,
        layout::Layout,
        process::Process,
        shared_network::SharedNetwork,
        wait,
    },
    disk::{
        self,
        nbd::{
            Export,
            server::{self, Server},
        },
    },
};

/// The images' directory in that of the lab or of a snapshot.
pub(crate) const DIRECTORY: &str = "disks";
/// Where a node sees the disks that are attached to it.
pub(crate) const NODE_DIRECTORY: &str = "/run/lab/disks";
/// The directory of a disk that Pods see. Like a local volume, it starts empty and everyone can write to it.
pub(crate) const VOLUME_ROOT: &str = "volume";
/// Leaves room for a journal.
pub(crate) const MIN_BYTES: u64 = 16 << 20;
pub(crate) const MAX_BYTES: u64 = 4 << 40;

const EXTENSION: &str = ".ext4";
/// The kernel frees a loop device shortly after its last unmount.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// One network disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Disk {
    /// Its volume handle, which is also the name of its PersistentVolume.
    pub name: String,
    /// The size of the device.
    pub size_bytes: u64,
    /// The node that it is attached to.
    pub node: Option<String>,
}

/// The network disks of one lab.
#[derive(Clone, Debug)]
pub struct Images {
    layout: Layout,
    /// Set for VMs, whose disks are exported there.
    network: Option<SharedNetwork>,
}

/// A handle comes from a PersistentVolume, which anyone may have written.
pub(crate) fn file_name(handle: &str) -> Result<String> {
    match check_dns1123_subdomain(handle).first() {
        Some(problem) => Err(Error::format(format!("volume handle {handle:?}"), problem)),
        None => Ok(format!("{handle}{EXTENSION}")),
    }
}

fn entries(directory: &Path) -> Result<Vec<String>> {
    let entries = if_exists(fs::read_dir(directory)).map_err(Error::io(directory.display().to_string()))?;
    let names = entries.into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.collect())
}

/// The size of each image in a directory, by handle.
pub(crate) fn sizes_in(directory: &Path) -> Result<BTreeMap<String, u64>> {
    let mut sizes = BTreeMap::new();
    for name in entries(directory)? {
        let path = directory.join(&name);
        let metadata = if_exists(fs::metadata(&path)).map_err(Error::io(path.display().to_string()))?;
        if let (Some(handle), Some(metadata)) = (name.strip_suffix(EXTENSION), metadata) {
            sizes.insert(handle.to_owned(), metadata.len());
        }
    }
    Ok(sizes)
}

impl Images {
    /// Those of a lab, which may have none.
    #[must_use]
    pub fn of(layout: &Layout) -> Self {
        Self { layout: layout.clone(), network: None }
    }

    pub(crate) fn exported_on(self, network: Option<SharedNetwork>) -> Self {
        Self { network, ..self }
    }

    fn directory(&self) -> PathBuf {
        self.layout.root.join(DIRECTORY)
    }

    /// Whether the lab has the driver.
    #[must_use]
    pub(crate) fn is_enabled(&self) -> bool {
        self.directory().exists()
    }

    pub(crate) fn enable(&self) -> Result<()> {
        files::create_private(&self.directory())
    }

    /// The disk's file.
    pub fn path(&self, handle: &str) -> Result<PathBuf> {
        Ok(self.directory().join(file_name(handle)?))
    }

    fn links_of(&self, node: &str) -> PathBuf {
        self.layout.node(node).path("lab").join(DIRECTORY)
    }

    fn attached_to(&self, node: &str) -> Result<Vec<String>> {
        Ok(sizes_in(&self.links_of(node))?.into_keys().collect())
    }

    /// The node of each attached disk, by handle.
    pub(crate) fn attachments(&self) -> Result<BTreeMap<String, String>> {
        let mut attachments = BTreeMap::new();
        for node in entries(&self.layout.root.join("nodes"))? {
            attachments.extend(self.attached_to(&node)?.into_iter().map(|handle| (handle, node.clone())));
        }
        Ok(attachments)
    }

    /// All disks, by name.
    pub fn list(&self) -> Result<Vec<Disk>> {
        let mut attachments = self.attachments()?;
        let sizes = sizes_in(&self.directory())?.into_iter();
        Ok(sizes.map(|(name, size_bytes)| Disk { node: attachments.remove(&name), name, size_bytes }).collect())
    }

    /// Serializes all changes, so that a fence cannot hit the disk's next node.
    fn lock(&self) -> Result<File> {
        let locked = File::open(self.directory()).and_then(|directory| directory.lock().map(|()| directory));
        locked.map_err(Error::io(format!("lock {}", self.directory().display())))
    }

    /// Tries whether this machine can make disks.
    pub(crate) fn probe(&self) -> Result<()> {
        let scratch = files::Temporary::create(&self.layout.root)?;
        let image = format_in(scratch.path(), MIN_BYTES)?;
        if self.network.is_some() {
            return server::probe();
        }
        let how = "load the kernel module `loop`, or use local volumes";
        let lacking = |error| Error::lacking(format!("network disks need loop devices ({error})"), how);
        LoopDevice::open(&image).map(drop).map_err(lacking)
    }

    /// Makes an empty disk, unless it exists. Returns its size.
    pub(crate) fn create(&self, handle: &str, size_bytes: u64) -> Result<u64> {
        let image = self.path(handle)?;
        if let Ok(existing) = fs::metadata(&image) {
            return Ok(existing.len());
        }
        let scratch = files::Temporary::create(&self.directory())?;
        let formatted = format_in(scratch.path(), size_bytes)?;
        let _lock = self.lock()?;
        files::rename(&formatted, &image).map(|()| size_bytes)
    }

    /// Removes what an interrupted [`Images::create`] has left.
    pub(crate) fn remove_leftovers(&self) {
        files::remove_leftovers(&self.directory());
    }

    /// Returns false, and does nothing, while the disk is attached.
    pub(crate) fn delete(&self, handle: &str) -> Result<bool> {
        let _lock = self.lock()?;
        if self.attachments()?.contains_key(handle) {
            return Ok(false);
        }
        remove(&self.path(handle)?).map(|()| true)
    }

    /// Fails while the disk is attached to another node. Returns where a VM finds it.
    pub(crate) fn attach(&self, handle: &str, node: &str) -> Result<Option<Export>> {
        let _lock = self.lock()?;
        let image = self.path(handle)?;
        let refusal = |why: String| Err(Error::format(format!("disk {handle}"), why));
        match self.attachments()?.get(handle) {
            Some(holder) if holder == node => return self.export(handle),
            Some(holder) => return refusal(format!("it is attached to node {holder}, and can have only one node")),
            None => {}
        }
        if !image.exists() {
            return refusal("the lab has no such disk; it was deleted, or the volume comes from a backup".to_owned());
        }
        if !entries(&self.layout.root.join("nodes"))?.iter().any(|name| name == node) {
            return refusal(format!("{node} is not a node of the lab"));
        }
        // The last detach may have been interrupted.
        self.fence(handle, &image)?;
        let links = self.links_of(node);
        files::create_private(&links)?;
        let linked = fs::hard_link(&image, links.join(file_name(handle)?));
        linked.map_err(Error::io(format!("attach {handle} to {node}")))?;
        self.export(handle)
    }

    fn export(&self, handle: &str) -> Result<Option<Export>> {
        let Some(network) = self.network else { return Ok(None) };
        Server::of(&self.layout, handle).start(&self.path(handle)?, network).map(Some)
    }

    /// Whether a node finds the attached disk by this publish context. It does not after a reboot of the host.
    pub(crate) fn is_reachable_by(&self, handle: &str, context: Option<&BTreeMap<String, String>>) -> bool {
        if self.network.is_none() {
            return true;
        }
        Server::of(&self.layout, handle).running().is_some_and(|export| Some(&export.to_context()) == context)
    }

    fn fence(&self, handle: &str, image: &Path) -> Result<()> {
        if self.network.is_some() { Server::of(&self.layout, handle).stop() } else { fence(image) }
    }

    /// Whether a node can write to the disk.
    pub(crate) fn is_in_use(&self, handle: &str) -> Result<bool> {
        let image = self.path(handle)?;
        if self.network.is_some() {
            return Server::of(&self.layout, handle).has_client();
        }
        Ok(image.exists() && LoopDevice::find(&image)?.is_some())
    }

    /// Takes the disk from the node, which can then write no more. Does nothing if the node does not have it.
    pub(crate) fn detach(&self, handle: &str, node: &str) -> Result<()> {
        let _lock = self.lock()?;
        let link = self.links_of(node).join(file_name(handle)?);
        if !link.exists() {
            return Ok(());
        }
        // While the link exists, an interrupted detach is repeated.
        self.thaw_one(node, &link);
        self.fence(handle, &link)?;
        remove(&link)?;
        let image = self.path(handle)?;
        if image.exists() { self.fence(handle, &image) } else { Ok(()) }
    }

    /// The attacher must not run.
    pub(crate) fn detach_all(&self) -> Result<()> {
        if !self.is_enabled() {
            return Ok(());
        }
        self.attachments()?.iter().try_for_each(|(handle, node)| self.detach(handle, node))
    }

    /// Runs `action` on the link of each disk that is attached to the node. One failure spares no other disk.
    fn for_each_of(&self, node: &str, action: impl Fn(&Path) -> Result<()>) -> Result<()> {
        if self.attached_to(node)?.is_empty() {
            return Ok(());
        }
        let _lock = self.lock()?;
        let mut outcome = Ok(());
        for handle in self.attached_to(node)? {
            outcome = outcome.and(action(&self.links_of(node).join(file_name(&handle)?)));
        }
        outcome
    }

    /// Drops what the node has not synced to its disks. They stay attached.
    pub(crate) fn cut_power(&self, node: &str) -> Result<()> {
        self.for_each_of(node, |link| {
            self.thaw_one(node, link);
            fence(link)
        })
    }

    /// Waits for a running snapshot, and thaws what a killed one has left frozen.
    pub(crate) fn thaw(&self, node: &str) -> Result<()> {
        self.for_each_of(node, |link| {
            self.thaw_one(node, link);
            Ok(())
        })
    }

    /// A frozen file system would outlive its mount.
    fn thaw_one(&self, node: &str, image: &Path) {
        if let Ok(Some(mounted)) = self.mounted(node, image) {
            // It fails only for a file system that has failed, or was unmounted meanwhile.
            let _ = thaw_file_system(&mounted.path, &mounted.device);
        }
    }

    fn mounted(&self, node: &str, image: &Path) -> Result<Option<Mounted>> {
        let Some(init) = Process::load(&self.layout.node(node).path("init.pid")) else { return Ok(None) };
        let Some(device) = LoopDevice::find(image)? else { return Ok(None) };
        let table = MountTable::of(init.pid).unwrap_or_default();
        let Some(mount) = table.mounts().find(|mount| mount.source == device.path()) else { return Ok(None) };
        let path = PathBuf::from(format!("/proc/{}/root{}", init.pid, mount.mount_point.display()));
        Ok(Some(Mounted { device, path }))
    }

    /// Copies all disks to the same place below `target`, and returns them. The nodes must be paused or off, and the
    /// attacher waits.
    pub(crate) fn copy_to(&self, target: &Path) -> Result<Vec<Disk>> {
        if !self.is_enabled() {
            return Ok(Vec::new());
        }
        let _lock = self.lock()?;
        let copies = target.join(DIRECTORY);
        files::create_private(&copies)?;
        let disks = self.list()?;
        for disk in &disks {
            let image = self.path(&disk.name)?;
            let mounted = disk.node.as_ref().map(|node| self.mounted(node, &image)).transpose()?.flatten();
            if let Some(mounted) = &mounted {
                freeze_file_system(&mounted.path, &mounted.device)?;
            }
            let copied = files::copy_into([image], &copies);
            if let Some(mounted) = &mounted {
                thaw_file_system(&mounted.path, &mounted.device)?;
            }
            copied?;
        }
        Ok(disks)
    }

    /// Waits until no disk has a loop device, fenced or not. All nodes must be off.
    pub(crate) fn wait_until_released(&self) -> Result<()> {
        for handle in sizes_in(&self.directory())?.keys() {
            let image = self.path(handle)?;
            wait::until(&format!("the release of disk {handle}"), RELEASE_TIMEOUT, || {
                match LoopDevice::all(&image).map_err(|error| error.to_string())?.first() {
                    Some(device) => Err(format!("{} is still in use", device.path().display())),
                    None => Ok(()),
                }
            })?;
        }
        Ok(())
    }
}

/// Replaces the disks below `root` with those below `staged`. Either side may have none. The restored disks are not attached: the attacher does that again.
pub(crate) fn replace(root: &Path, staged: &Path) -> Result<()> {
    let current = root.join(DIRECTORY);
    let restored = staged.join(DIRECTORY);
    // Once it exists, a repetition leaves `current` alone.
    let replaced = staged.join("replaced-disks");
    if !replaced.exists() {
        if current.exists() { files::rename(&current, &replaced)? } else { files::create_private(&replaced)? }
    }
    if restored.exists() { files::rename(&restored, &current) } else { Ok(()) }
}

/// A disk's file system on a node.
struct Mounted {
    device: LoopDevice,
    /// As the host reaches it.
    path: PathBuf,
}

fn fence(image: &Path) -> Result<()> {
    Ok(LoopDevice::all(image)?.iter().try_for_each(LoopDevice::fence)?)
}

fn remove(path: &Path) -> Result<()> {
    fs::remove_file(path).or_else(ignore_missing).map_err(Error::io(format!("remove {}", path.display())))
}

/// Makes a formatted image in an empty directory.
fn format_in(directory: &Path, size_bytes: u64) -> Result<PathBuf> {
    let contents = directory.join("contents");
    let image = directory.join("image");
    let prepare = || {
        let root = contents.join(VOLUME_ROOT);
        fs::create_dir_all(&root)?;
        fs::set_permissions(&root, fs::Permissions::from_mode(0o777))?;
        File::options().write(true).create_new(true).mode(0o600).open(&image)?.set_len(size_bytes)
    };
    prepare().map_err(Error::io(format!("create a disk of {size_bytes} bytes")))?;
    disk::format(&image, &contents, &[])?;
    Ok(image)
}

#[cfg(test)]
mod tests;
