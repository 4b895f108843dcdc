//! Power cuts of namespace nodes, and the disks that make them real.

use std::{ffi::OsString, fs, path::Path, thread};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use rustix::fs::{Mode, OFlags};
use trellis_sandbox::{
    loop_device,
    mountinfo::{Mount, MountTable},
};

use super::{delay_line, directories};
use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    base::{
        cgroup::{self, CgroupDir},
        concurrency::in_parallel,
        topology::Node,
    },
    disk::{self, images::Images},
};

/// The nice value of the highest priority.
const HIGHEST_PRIORITY: i32 = -20;

impl Namespaces {
    /// Gives each node a file system of its own. Call it before the nodes are started. A node for which that fails
    /// keeps its directory, and works.
    pub fn add_disks(&self, size_bytes: u64) -> Result<()> {
        let nodes: Vec<&Node> = self.topology().nodes.iter().collect();
        in_parallel(&nodes, |node| disk::create(&self.layout().node(&node.name), size_bytes))
    }

    /// Like [`Backend::kill`], but what the node has written stays.
    pub fn power_off(&self, node: &str) -> Result<()> {
        let _cut = self.announce_power_cut(&[node.to_owned()]);
        self.refuse_root_in_memory(node)?;
        cgroup::begin_freezing(&self.cgroups_of(node)?);
        let synced = self.flush(node);
        self.kill(node).and(synced)
    }

    /// Writes everything that the node has written to its disks. Size-limited volumes come before its own: they are file
    /// systems in images on that disk.
    pub(super) fn flush(&self, node: &str) -> Result<()> {
        if let Some(init) = self.init(node)? {
            let table = MountTable::of(init.pid).unwrap_or_default();
            for mount in table.mounts().filter(is_loop_volume) {
                let mut path = OsString::from(format!("/proc/{}/root", init.pid));
                path.push(&mount.mount_point);
                let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
                let Ok(root) = rustix::fs::open(path, flags, Mode::empty()) else { continue };
                // A network disk that was taken from the node can stay mounted.
                if let Err(errno) = rustix::fs::syncfs(root)
                    && !loop_device::is_fenced(&mount.source)
                {
                    return Err(Error::io(format!("sync {} on {node}", mount.mount_point.display()))(errno.into()));
                }
            }
        }
        disk::sync(&self.layout().node(node))
    }

    /// Keeps all processes of the nodes from returning to user space, without waiting for any of them.
    pub(super) fn freeze_together(&self, nodes: &[&Node]) -> Result<()> {
        let cgroups = nodes.iter().map(|node| self.cgroups_of(&node.name)).collect::<Result<Vec<_>>>()?;
        thread::scope(|scope| {
            scope.spawn(|| {
                // Freezing wakes a node's processes, which must not delay the next node. This affects only the thread.
                let _ = rustix::process::setpriority_process(None, HIGHEST_PRIORITY);
                cgroups.iter().for_each(|node| cgroup::begin_freezing(node));
            });
        });
        Ok(())
    }

    /// Fails for a running node that a release before 0.4.0 has started. Its disk lacks its root file system.
    pub(super) fn refuse_root_in_memory(&self, node: &str) -> Result<()> {
        if self.init(node)?.is_some() && directories::is_legacy(&self.layout().node(node)) {
            let what = format!("node {node} was started by a release before 0.4.0, and has some files only in memory");
            return Err(Error::lacking(
                what,
                "stop the lab with the trellis-lab that started it, or remove it with `down`",
            ));
        }
        Ok(())
    }

    /// Stops the node's network, processes and disk. The disk needs `disk::mount` afterwards.
    pub(super) fn cut_power(&self, node: &str) -> Result<()> {
        let port = self.topology().port(node)?;
        if let Ok(underlay) = self.underlay() {
            underlay.silence(port)?;
        }
        // It would keep the node's network namespace alive.
        delay_line::stop(self, node)?;
        let (cgroups, layout) = (self.cgroups_of(node)?, self.layout().node(node));
        let Some(init) = self.init(node)? else {
            cgroup::thaw_all(&cgroups);
            return Ok(());
        };
        // The disks stop before the processes die, because unmounting would sync them. The processes are
        // frozen first, so that none acts on an I/O error.
        cgroup::begin_freezing(&cgroups);
        let fenced = Images::of(self.layout()).cut_power(node);
        let cut = disk::cut_power(&layout);
        kill_processes(&cgroups);
        cgroup::thaw_all(&cgroups);
        init.kill_and_wait()?;
        let _ = fs::remove_file(layout.path("init.pid"));
        fenced.and(cut)
    }
}

/// Whether it is a whole file system on a loop device, below the node's data directories: a size-limited volume or a
/// network disk.
fn is_loop_volume(mount: &Mount) -> bool {
    let is_on_loop_device = mount.source.to_string_lossy().starts_with("/dev/loop");
    let is_below = |data: &&str| mount.mount_point.parent().is_some_and(|parent| parent.starts_with(data));
    is_on_loop_device && mount.root == Path::new("/") && ["/var/lib/trellis", "/var/lib/kubelet"].iter().any(is_below)
}

/// Spares `trellis-lab exec`, which is in the node's cgroups but not in its PID namespace, and reports how its command
/// ended.
fn kill_processes(cgroups: &[CgroupDir]) {
    let own_namespace = fs::read_link("/proc/self/ns/pid").ok();
    for pid in cgroup::processes(cgroups) {
        let namespace = fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        if namespace.is_some() && namespace != own_namespace {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}
