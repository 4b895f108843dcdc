//! Stopping and starting all namespace nodes of a lab.

use std::{collections::BTreeMap, fs, process::Command, time::Duration};

use super::{Namespaces, outside::registry, peer};
use crate::{
    Error, Result,
    backend::{Backend, Lifecycle, Power, expose, network_disks::plugin, snapshot::Snapshot},
    base::{
        cgroup,
        concurrency::in_parallel,
        layout::Layout,
        process::succeeded,
        progress::Progress,
        topology::{Node, Topology},
    },
    cluster::up,
    disk::{self, images::Images},
    machines::nodes_with,
    node::NODE_BIN,
};

impl Namespaces {
    /// Whether the lab is stopped, has no running member, or was interrupted while it started or stopped.
    pub fn needs_start(&self) -> Result<bool> {
        let is_interrupted = self.layout().restarting().exists() || self.is_restoring();
        Ok(is_interrupted || self.underlay().is_err() || !self.has_running_member()?)
    }

    /// Does what systemd does for Pods when a machine shuts down.
    pub(super) fn end_pods(&self, node: &str, grace: Duration) -> Result<()> {
        if !self.daemons(node)?.iter().any(|daemon| daemon.name == "node-agent") {
            return Ok(());
        }
        self.stop_daemon(node, "node-agent")?;
        let (agent, seconds) = (format!("{NODE_BIN}/trellis-node-agent"), grace.as_secs().to_string());
        let argv = [agent.as_str(), "--cgroup-root", "/", "end-pods", "--grace-seconds", &seconds];
        succeeded(&format!("stopping the Pods of {node}"), &self.run(node, &argv, &BTreeMap::new())?)
    }
}

impl Lifecycle for Namespaces {
    fn reopen(&self) -> Result<Box<dyn Lifecycle>> {
        self.finish_restore()?;
        Ok(Box::new(self.reload()?))
    }

    fn own_command(&self) -> Result<Command> {
        let mut command = Command::new(self.exe());
        command.args(["--name", &self.layout().name]);
        Ok(command)
    }

    /// In the lab's cgroups, so that `down` ends it.
    fn host_command(&self, program: &str) -> Result<Command> {
        let (mut command, _) = peer::command(self, self.exe(), "outside.helpers", program)?;
        command.current_dir("/");
        Ok(command)
    }

    fn helper_command(&self) -> Result<Command> {
        let mut command = self.host_command(&self.exe().to_string_lossy())?;
        command.args(["--name", &self.layout().name]);
        // The default or relative directory must mean the same after the change to /.
        let base = std::path::absolute(Layout::base()).map_err(Error::io("find the lab directory"))?;
        command.env("TRELLIS_LAB_DIR", base);
        Ok(command)
    }

    fn store_storage(&self, topology: Topology) -> Result<Box<dyn Lifecycle>> {
        Ok(Box::new(self.store_topology(topology)?))
    }

    fn check_disk_plugin(&self, node: &str) -> Result<()> {
        let output = self.run(node, &["/proc/1/exe", plugin::DAEMON, "--help"], &BTreeMap::new())?;
        if output.code == 0 {
            return Ok(());
        }
        let how = format!("run `{0} stop` and `{0} start --all`, and try again", self.command());
        Err(Error::lacking(format!("node {node} was started by a trellis-lab without network disks"), how))
    }

    fn start_disk_plugin(&self, node: &str) -> Result<()> {
        self.start_daemon(node, plugin::daemon())
    }

    fn stop_machines(&self, grace: Duration, progress: &Progress) -> Result<()> {
        let running = nodes_with(self, Power::On)?;
        self.topology().nodes.iter().try_for_each(|node| self.refuse_root_in_memory(&node.name))?;
        // An interruption leaves nodes on without their daemons. A full disk must not prevent the stop.
        let _ = fs::write(self.layout().restarting(), "");
        // The control plane goes first, so that it does not see the other nodes fail.
        progress.now("stopping the control plane");
        let members_stopped = in_parallel(&running, |node| self.stop_daemon(&node.name, "control-plane"));
        progress.now("stopping the Pods");
        let pods_ended = in_parallel(&running, |node| self.end_pods(&node.name, grace));
        if let Err(error) = members_stopped.and(pods_ended) {
            progress.done(&format!("Warning: {error}"));
        }
        progress.now("powering off");
        let nodes: Vec<&Node> = self.topology().nodes.iter().collect();
        in_parallel(&nodes, |node| self.power_off(&node.name))?;
        // What remains is what a reboot of this machine leaves.
        cgroup::destroy(self.all_cgroups())?;
        nodes.iter().try_for_each(|node| disk::unmount(&self.layout().node(&node.name)))?;
        Images::of(self.layout()).wait_until_released()
    }

    fn start_machines(&self, progress: &Progress) -> Result<()> {
        let marker = self.layout().restarting();
        fs::write(&marker, "").map_err(Error::io(marker.display().to_string()))?;
        let paused = nodes_with(self, Power::Paused)?;
        in_parallel(&paused, |node| self.resume(&node.name))?;
        up::restart_all(self, self.layout(), progress)?;
        fs::remove_file(&marker).map_err(Error::io(marker.display().to_string()))
    }

    fn finish_start(&self) -> Result<()> {
        expose::resume(self)?;
        // A snapshot may be older than the registry.
        registry::publish(self)
    }

    fn save_machines(&self, snapshot: &mut Snapshot, running: &[&Node]) -> Result<()> {
        self.save(snapshot, running)
    }

    fn restore_machines(&self, snapshot: &Snapshot, progress: &Progress) -> Result<()> {
        self.restore(snapshot, progress)
    }
}
