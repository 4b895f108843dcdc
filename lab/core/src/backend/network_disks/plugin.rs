//! The node plugin, which mounts the disks that are attached to its node.

use std::{collections::BTreeMap, fs::File, path::Path, sync::Mutex, time::Duration};

use nix::mount::{MsFlags, mount};
use tonic::Status;
use trellis_proto::{
    csi::node::{AccessMode, NodeFeature, NodeGetInfoResponse, NodePublishVolumeRequest, NodeStageVolumeRequest},
    patience::stretched,
};
use trellis_sandbox::loop_device::{self, LoopDevice};

use super::DRIVER;
use crate::{
    Result,
    base::{
        concurrency::{local_runtime, lock},
        wait,
    },
    disk::{
        csi::node::{self, Plugin, internal},
        images,
        nbd::{self, Export},
    },
    node::control::DaemonSpec,
};

/// The name of the daemon, and of the hidden subcommand that runs it.
pub const DAEMON: &str = "disk-plugin";

/// After a snapshot is restored, the attacher must attach the disks again.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// `discard` returns the space of deleted files to the host.
const MOUNT_OPTIONS: [&str; 3] = ["noinit_itable", "discard", "errors=remount-ro"];
/// The `mountOptions` that ext4 does not parse itself.
const MOUNT_FLAGS: [(&str, MsFlags); 9] = [
    ("defaults", MsFlags::empty()),
    ("ro", MsFlags::MS_RDONLY),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("relatime", MsFlags::MS_RELATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
    ("nodev", MsFlags::MS_NODEV),
    ("noexec", MsFlags::MS_NOEXEC),
    ("nosuid", MsFlags::MS_NOSUID),
];

/// How a node's init runs the plugin.
#[must_use]
pub fn daemon() -> DaemonSpec {
    // The node's init is `trellis-lab`, which the node's file system need not contain.
    let argv = ["/proc/self/exe", DAEMON].map(str::to_owned).to_vec();
    DaemonSpec { name: DAEMON.to_owned(), argv, env: BTreeMap::new(), user: None }
}

/// The body of the hidden subcommand. Runs until it is killed.
pub fn main() -> Result<()> {
    let node = rustix::system::uname().nodename().to_string_lossy().into_owned();
    local_runtime()?.block_on(node::serve(DiskPlugin { node, staging: Mutex::default() }))
}

struct DiskPlugin {
    node: String,
    /// A restarted agent can repeat a call that is still running, and one image must not get two devices.
    staging: Mutex<()>,
}

impl Plugin for DiskPlugin {
    const NAME: &'static str = DRIVER;
    const FEATURES: &'static [NodeFeature] = &[NodeFeature::StageUnstageVolume];

    fn info(&self) -> NodeGetInfoResponse {
        NodeGetInfoResponse { node_id: self.node.clone(), ..NodeGetInfoResponse::default() }
    }

    fn report_refusal(&self, reason: &str) {
        eprintln!("the node agent has refused the plugin: {reason}");
    }

    fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), Status> {
        let capability = request.volume_capability.unwrap_or_default();
        let mode = capability.access_mode.unwrap_or_default().mode();
        let wanted = capability.mount.unwrap_or_default();
        if mode != AccessMode::SingleNodeWriter || !["", "ext4"].contains(&wanted.fs_type.as_str()) {
            return Err(Status::invalid_argument("a network disk has ext4, and is ReadWriteOnce or ReadWriteOncePod"));
        }
        let export = Export::from_context(|key| request.publish_context.get(key));
        let link = Path::new(images::NODE_DIRECTORY).join(images::file_name(&request.volume_id).map_err(internal)?);
        let detached = || Status::not_found(format!("disk {} is not attached to {}", request.volume_id, self.node));
        if export.is_none() {
            wait::until_true("the disk", stretched(ATTACH_TIMEOUT), || link.exists()).map_err(|_| detached())?;
        }

        let _staging = lock(&self.staging);
        let target = Path::new(&request.staging_target_path);
        match node::mount_at(target)? {
            Some(stale) if is_fenced(&stale.source) => release(target)?,
            Some(_) => return Ok(()),
            None => {}
        }
        let (flags, options) = mount_arguments(&wanted.mount_flags);
        let mount_from = |device: &Path| {
            let mounted = mount(Some(device), target, Some("ext4"), flags, Some(options.as_str()));
            mounted
                .map_err(|errno| internal(format!("cannot mount disk {} with {options}: {errno}", request.volume_id)))
        };
        if let Some(export) = export {
            let device = nbd::device::connect(&export).map_err(internal)?;
            return mount_from(&device).inspect_err(|_| disconnect(&device));
        }
        let device = LoopDevice::open(&link).map_err(internal)?;
        // From here on, a detach fences the device.
        if !link.exists() {
            return Err(detached());
        }
        mount_from(device.path())
    }

    fn unstage(&self, staging_path: &Path) -> Result<(), Status> {
        // If another mount namespace still has the file system, the unmount writes nothing before the detach.
        if node::mount_at(staging_path)?.is_some()
            && let Ok(root) = File::open(staging_path)
        {
            // It fails for a fenced disk, which must be unmounted all the same.
            let _ = rustix::fs::syncfs(root);
        }
        release(staging_path)
    }

    fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), Status> {
        let staging = Path::new(&request.staging_target_path);
        let target = Path::new(&request.target_path);
        if node::mount_at(staging)?.is_none_or(|staged| is_fenced(&staged.source)) {
            return Err(Status::failed_precondition(format!("disk {} is detached or not staged", request.volume_id)));
        }
        node::bind(&staging.join(images::VOLUME_ROOT), target)?;
        if !request.readonly {
            return Ok(());
        }
        let wanted = request.volume_capability.and_then(|capability| capability.mount).unwrap_or_default();
        let (flags, _) = mount_arguments(&wanted.mount_flags);
        let flags = flags | MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        let remounted = mount(None::<&str>, target, None::<&str>, flags, None::<&str>);
        remounted.map_err(|errno| internal(format!("cannot make {} read-only: {errno}", target.display())))
    }
}

fn is_fenced(device: &Path) -> bool {
    if nbd::device::is_device(device) { nbd::device::is_fenced(device) } else { loop_device::is_fenced(device) }
}

/// Unmounts a disk. A loop device then goes by itself.
fn release(staging_path: &Path) -> Result<(), Status> {
    let Some(staged) = node::mount_at(staging_path)? else { return Ok(()) };
    node::unmount(staging_path)?;
    if nbd::device::is_device(&staged.source) {
        disconnect(&staged.source);
    }
    Ok(())
}

/// A failure leaves an unused device, and the detach ends its connection.
fn disconnect(device: &Path) {
    if let Err(error) = nbd::device::disconnect(device) {
        eprintln!("cannot disconnect {}: {error}", device.display());
    }
}

/// Splits a volume's `mountOptions` into flags and the options of ext4.
fn mount_arguments(mount_options: &[String]) -> (MsFlags, String) {
    let mut flags = MsFlags::empty();
    let mut options = MOUNT_OPTIONS.to_vec();
    for option in mount_options.iter().flat_map(|list| list.split(',')) {
        match MOUNT_FLAGS.iter().find(|(name, _)| *name == option) {
            Some((_, flag)) => flags |= *flag,
            None => options.push(option),
        }
    }
    (flags, options.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_options_are_flags_or_follow_the_defaults() {
        let (flags, options) = mount_arguments(&["noatime,commit=60".to_owned(), "nosuid".to_owned()]);
        assert_eq!(flags, MsFlags::MS_NOATIME | MsFlags::MS_NOSUID);
        assert_eq!(options, "noinit_itable,discard,errors=remount-ro,commit=60");
    }
}
