//! Power cuts of namespace nodes, and the disks that make them real.

use std::{fs, thread};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{Backend, Namespaces, disk};
use crate::{Result, cgroup, cgroup::CgroupDir, fault::delay_line};

impl Namespaces {
    /// Gives each node a file system of its own. Call it before the nodes are started. A node for which that fails
    /// keeps its directory, and works.
    pub fn add_disks(&self, size_bytes: u64) -> Result<()> {
        thread::scope(|scope| {
            let nodes = self.topology().nodes.iter().map(|node| self.layout().node(&node.name));
            let threads: Vec<_> = nodes.map(|node| scope.spawn(move || disk::create(&node, size_bytes))).collect();
            let results: Vec<_> = threads.into_iter().map(|thread| thread.join()).collect();
            results.into_iter().try_for_each(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }

    /// Like [`Backend::kill`], but what the node has written stays.
    pub fn power_off(&self, node: &str) -> Result<()> {
        cgroup::begin_freezing(&self.cgroups_of(node)?);
        let synced = disk::sync(&self.layout().node(node));
        self.kill(node).and(synced)
    }

    /// Stops the node's network, processes and disk. The disk needs `disk::mount` afterwards.
    pub(super) fn cut_power(&self, node: &str) -> Result<()> {
        let index = self.topology().index(node)?;
        if let Ok(underlay) = self.underlay() {
            underlay.silence(index)?;
        }
        // It would keep the node's network namespace alive.
        delay_line::stop(self, node)?;
        let (cgroups, layout) = (self.cgroups_of(node)?, self.layout().node(node));
        let Some(init) = self.init(node)? else {
            cgroup::thaw_all(&cgroups);
            return Ok(());
        };
        // The disk stops before the processes die, because unmounting a container's overlay would sync it. They are
        // frozen first, so that none acts on an I/O error.
        cgroup::begin_freezing(&cgroups);
        let cut = disk::cut_power(&layout);
        kill_processes(&cgroups);
        cgroup::thaw_all(&cgroups);
        init.kill_and_wait()?;
        let _ = fs::remove_file(layout.path("init.pid"));
        cut
    }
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
