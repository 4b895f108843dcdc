//! Moves a process from a helper Pod to its node, and tells its descendants where they are.

use std::{
    env,
    fs::{self, File},
    iter,
    os::unix::process::parent_id,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use nix::sched::{CloneFlags, setns};
use trellis_proto::patience::stretched;
use trellis_sandbox::mountinfo::MountTable;

use super::{VOLUME, program};
use crate::{
    Error, Result,
    base::{cgroup, process::Process, wait},
};

pub(super) const POD_UID_VARIABLE: &str = "TRELLIS_CHAOS_POD_UID";
const VOLUME_VARIABLE: &str = "TRELLIS_CHAOS_VOLUME";
/// In the volume while the janitor runs. It names the container's main process.
const READY_FILE: &str = "ready";
const START_LIMIT: Duration = Duration::from_secs(5);

/// The helper Pod that this process came from.
#[derive(Debug, PartialEq, Eq)]
pub struct HelperPod {
    /// The node's path of the volume with the program.
    volume: PathBuf,
    /// Where the kubelet or the agent has a directory for each Pod, named by its UID.
    pub pods_directory: PathBuf,
}

impl HelperPod {
    /// `None` in a lab or on a VM, where clients need no Pod.
    #[must_use]
    pub fn current() -> Option<Self> {
        Self::with_volume(env::var_os(VOLUME_VARIABLE)?.into(), &env::var(POD_UID_VARIABLE).ok()?)
    }

    fn with_volume(volume: PathBuf, uid: &str) -> Option<Self> {
        let volumes = volume.ancestors().find(|path| path.ends_with(Path::new(uid).join("volumes")))?;
        let pods_directory = volumes.ancestors().nth(2)?.to_owned();
        volume.ends_with(VOLUME).then_some(Self { volume, pods_directory })
    }

    /// Enters the node's mount and cgroup namespaces. The process must have only one thread.
    ///
    /// It also leaves the Pod's cgroups, because it must outlive the Pod to undo faults, and must not starve under the
    /// pressure that it causes.
    pub fn enter_node() -> Result<Self> {
        let Ok(uid) = env::var(POD_UID_VARIABLE) else {
            return Err(Error::format(program::SUBCOMMAND, "it runs only in the helper Pods of a chaos test"));
        };
        // An ancestor may exit during the search, as runc does.
        let (pod, namespaces) = wait::until("the node's mount namespace", stretched(START_LIMIT), || {
            Self::find(&uid).ok_or_else(|| "neither init nor the runtime has the Pod's volume".to_owned())
        })?;
        for namespace in namespaces {
            setns(namespace, CloneFlags::empty()).map_err(Error::errno("enter the node's namespaces"))?;
        }
        join_cgroups_of_init()?;
        Ok(pod)
    }

    /// The namespaces are those of the oldest ancestor that sees the Pod's volume: init, unless the container runtime
    /// has a mount namespace of its own.
    fn find(uid: &str) -> Option<(Self, [File; 2])> {
        let ancestors: Vec<i32> = iter::successors(Some(parent_id().cast_signed()), |pid| parent_of(*pid)).collect();
        ancestors.into_iter().rev().find_map(|pid| {
            let pod = MountTable::of(pid).ok()?.mounts().find_map(|mount| Self::with_volume(mount.mount_point, uid))?;
            let open = |kind: &str| File::open(format!("/proc/{pid}/ns/{kind}")).ok();
            Some((pod, [open("cgroup")?, open("mnt")?]))
        })
    }

    /// Starts another process of this program.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = program::command(&self.volume.join("bin"));
        command.env(VOLUME_VARIABLE, &self.volume);
        command
    }

    /// Lets sessions start, which then last no longer than `main_process`.
    pub fn announce_janitor(&self, main_process: Process) -> Result<()> {
        main_process.store(&self.volume.join(READY_FILE))
    }

    /// Returns the container's main process.
    pub(super) fn wait_for_janitor(&self) -> Result<Process> {
        wait::until("the helper's janitor", stretched(START_LIMIT), || {
            Process::load(&self.volume.join(READY_FILE)).ok_or_else(|| "it is not running".to_owned())
        })
    }
}

fn parent_of(pid: i32) -> Option<i32> {
    Some(procfs::process::Process::new(pid).ok()?.stat().ok()?.ppid)
}

/// The root cgroup would not do: on a node that is a container, it cannot have processes.
fn join_cgroups_of_init() -> Result<()> {
    let memberships = procfs::process::Process::new(1).and_then(|init| init.cgroups());
    let memberships = memberships.map_err(|error| Error::format("the cgroups of init", error))?.0;
    for hierarchy in cgroup::hierarchies()? {
        let membership = memberships.iter().find(|one| one.controllers.join(",") == hierarchy.controllers);
        let group = membership.and_then(|one| one.pathname.strip_prefix('/'));
        // The path does not apply where only a part of the hierarchy is mounted.
        let group = group.filter(|group| !group.starts_with("..") && hierarchy.mount_point.join(group).is_dir());
        let file = hierarchy.mount_point.join(group.unwrap_or_default()).join("cgroup.procs");
        fs::write(&file, "0").map_err(Error::io(format!("enter cgroup {}", file.display())))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pods_own_volume_shows_where_the_node_keeps_pods() {
        for (volume, expected) in [
            ("/var/lib/k0s/kubelet/pods/u/volumes/kubernetes.io~empty-dir/program", Some("/var/lib/k0s/kubelet/pods")),
            ("/var/lib/trellis/node-agent/pods/u/volumes/program", Some("/var/lib/trellis/node-agent/pods")),
            ("/var/lib/kubelet/pods/other/volumes/kubernetes.io~empty-dir/program", None),
            ("/var/lib/kubelet/pods/u/volumes/kubernetes.io~secret/injected", None),
        ] {
            let found = HelperPod::with_volume(volume.into(), "u").map(|pod| pod.pods_directory);
            assert_eq!(found, expected.map(PathBuf::from), "{volume}");
        }
    }
}
