//! Stopping, starting and saving all VMs together. A snapshot is the provider's, and includes the VMs' memory.
//!
//! `vagrant snapshot` saves one VM after another while the rest run, so a restored member could forget a vote or an
//! entry that the others have seen. Here all VMs are paused before the first is saved, and off before the first is
//! restored.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use super::{Vagrant, provider::Act};
use crate::{
    Error, Result,
    backend::{
        Backend, Lifecycle, Power,
        expose::{self, host_ports},
        network_disks,
        snapshot::Snapshot,
    },
    base::{
        concurrency::in_parallel,
        files,
        progress::Progress,
        shared_network::SharedNetwork,
        topology::{Node, Topology},
    },
    client::contexts,
    machines::{nodes_with, unfinished_restore},
};

/// The name under which the provider knows the snapshot.
fn tag(snapshot: &Snapshot) -> String {
    format!("trellis-{}", snapshot.manifest.id)
}

impl Vagrant {
    fn nodes(&self) -> Vec<&Node> {
        self.topology.nodes.iter().collect()
    }

    fn act_on(&self, nodes: &[&Node], act: Act<'_>) -> Result<()> {
        in_parallel(nodes, |node| self.act(&node.name, act).map(drop))
    }

    /// Holds the snapshot's tag from before the first VM is reverted until all run again.
    fn restoring(&self) -> PathBuf {
        self.layout.root.join("restoring-vms")
    }

    pub(super) fn refuse_during_restore(&self) -> Result<()> {
        if self.restoring().exists() { Err(unfinished_restore(self)) } else { Ok(()) }
    }

    fn has_snapshot(&self, node: &str, tag: &str) -> Result<bool> {
        // A provider that does not answer says nothing about its snapshots.
        self.power(node)?;
        Ok(self.act(node, Act::Find(tag)).is_ok())
    }

    /// Does nothing unless a restore has begun.
    fn finish_restore(&self) -> Result<()> {
        let marker = self.restoring();
        let Ok(tag) = fs::read_to_string(&marker) else { return Ok(()) };
        // A VM that runs may have been written to since the restore failed.
        let running: Vec<&str> = nodes_with(self, Power::On)?.iter().map(|node| node.name.as_str()).collect();
        if !running.is_empty() {
            let (lab, names) = (self.command(), running.join(" "));
            let what = format!("a restore has not finished, and would discard the state of the running VMs {names}");
            let finish = format!("`{lab} kill {names}` and `{lab} start --all` finish it");
            return Err(Error::lacking(what, format!("{finish}; to give up, delete {}", marker.display())));
        }
        let nodes = self.nodes();
        let killed = in_parallel(&nodes, |node| self.kill(&node.name));
        let reverted = killed.and_then(|()| {
            let with_disks = self.restore_disks()?;
            self.act_on(&nodes, Act::Revert(&tag))?;
            with_disks.iter().try_for_each(|node| self.kill(node))
        });
        reverted.map_err(|error| Error::Lacking {
            what: format!("cannot finish the restore: {error}"),
            how: format!("`{} start --all` tries again; to give up, delete {}", self.command(), marker.display()),
        })?;
        self.act_on(&nodes_with(self, Power::Off)?, Act::On)?;
        self.resume_all(&nodes_with(self, Power::Paused)?)?;
        fs::remove_file(&marker).map_err(Error::io(marker.display().to_string()))?;
        self.discard_staged_disks()?;
        self.set_clocks(&nodes)?;
        self.heal()
    }

    /// Unlike [`Backend::resume`], this waits for no VM before it resumes the next.
    pub(super) fn resume_all(&self, nodes: &[&Node]) -> Result<()> {
        in_parallel(nodes, |node| match self.power(&node.name)? {
            Power::Paused => self.act(&node.name, Act::Resume).map(drop),
            Power::On | Power::Off => Ok(()),
        })
    }

    /// A VM's clock stops while it is paused or saved.
    fn set_clocks(&self, nodes: &[&Node]) -> Result<()> {
        for node in nodes {
            self.wait_for_login(&node.name)?;
        }
        in_parallel(nodes, |node| {
            let now = jiff::Timestamp::now().as_second();
            self.as_root(&node.name, &format!("date -s @{now}")).map(drop)
        })
    }
}

impl Lifecycle for Vagrant {
    fn reopen(&self) -> Result<Box<dyn Lifecycle>> {
        self.finish_restore()?;
        Ok(Box::new(self.clone().with_recorded_storage()?))
    }

    fn own_command(&self) -> Result<Command> {
        let mut command = Command::new(std::env::current_exe().map_err(Error::io("find this program"))?);
        command.args(["--vagrant", "--vagrant-dir"]).arg(&self.folder);
        Ok(command)
    }

    fn helper_command(&self) -> Result<Command> {
        self.registered_helper_command()
    }

    fn shared_network(&self) -> Option<SharedNetwork> {
        Some(self.network())
    }

    fn store_storage(&self, topology: Topology) -> Result<Box<dyn Lifecycle>> {
        self.record_storage(&topology)?;
        Ok(Box::new(Self { topology, ..self.clone() }))
    }

    fn check_disk_plugin(&self, node: &str) -> Result<()> {
        self.check_nbd(node)
    }

    fn start_disk_plugin(&self, node: &str) -> Result<()> {
        self.install_disk_plugin(node)
    }

    /// The VMs' own systemd units set the containers' grace period.
    fn stop_machines(&self, _: Duration, progress: &Progress) -> Result<()> {
        self.resume_all(&self.nodes())?;
        // The control plane goes first, so that it does not see the other nodes fail.
        progress.now("stopping the control plane");
        for member in nodes_with(self, Power::On)?.into_iter().filter(|node| node.is_control_plane()) {
            if let Err(error) = self.stop_daemon(&member.name, "control-plane") {
                progress.done(&format!("Warning: {error}"));
            }
        }
        progress.now("vagrant halt");
        self.vagrant(&["halt"]).map(drop)
    }

    fn start_machines(&self, progress: &Progress) -> Result<()> {
        let paused = nodes_with(self, Power::Paused)?;
        self.resume_all(&paused)?;
        if !nodes_with(self, Power::Off)?.is_empty() {
            progress.now("vagrant up");
            self.create()?;
        }
        self.set_clocks(&paused)?;
        // An interrupted `stop` leaves VMs running without their member.
        for member in self.topology.control_planes() {
            self.as_root(&member.name, "systemctl start --no-block trellis-control-plane")?;
        }
        self.apply_wires()?;
        if let Err(error) = self.fetch_context() {
            progress.done(&format!("Warning: the VMs have no cluster to wait for: {error}"));
        }
        progress.done(&format!("{} nodes started", self.topology.nodes.len()));
        host_ports::resume(self);
        network_disks::resume(self)
    }

    fn finish_start(&self) -> Result<()> {
        expose::resume(self)
    }

    fn save_machines(&self, snapshot: &mut Snapshot, running: &[&Node]) -> Result<()> {
        for node in self.nodes() {
            self.require_machine(&node.name)?;
        }
        self.refuse_to_save_open_files()?;
        let tag = tag(snapshot);
        self.sync_vms_with_disks(&running.iter().map(|node| node.name.as_str()).collect::<Vec<_>>())?;
        let saved = self.act_on(running, Act::Pause).and_then(|()| {
            self.act_on(&self.nodes(), Act::Save(&tag))?;
            self.save_disks(snapshot)
        });
        let resumed = self.resume_all(running).and_then(|()| self.set_clocks(running));
        saved.and(resumed)
    }

    fn restore_machines(&self, snapshot: &Snapshot, progress: &Progress) -> Result<()> {
        let what = format!("cannot restore snapshot {}", snapshot.name());
        let refuse = |why: String| Error::format(&what, format!("{why}; the VMs were not changed"));
        let names = |nodes: &[Node]| nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
        let (saved, current) = (names(&snapshot.topology().nodes), names(&self.topology.nodes));
        if saved != current {
            return Err(refuse(format!("it has the nodes {saved}, but the environment describes {current}")));
        }
        let tag = tag(snapshot);
        for node in self.nodes() {
            if !self.has_snapshot(&node.name, &tag)? {
                return Err(refuse(format!("the VM of {} does not have it, as after `wipe` or `destroy`", node.name)));
            }
        }
        progress.now("restoring the VMs");
        self.stage_disks(snapshot)?;
        in_parallel(&self.nodes(), |node| self.kill(&node.name)).map_err(|error| Error::Lacking {
            what: format!("{what}: {error}"),
            how: format!("no VM was reverted; `{} start --all` starts those that lost power", self.command()),
        })?;
        files::write_atomically(&self.restoring(), tag.as_bytes())?;
        self.finish_restore()?;
        // The certificate may have been renewed since, or the CA replaced.
        if self.fetch_context().is_ok() {
            contexts::replace_in_users(&self.context(), &contexts::read(&self.layout.contexts())?)?;
        }
        Ok(())
    }

    fn discard_machines(&self, snapshot: &Snapshot) -> Result<()> {
        let tag = tag(snapshot);
        for node in self.nodes() {
            if self.has_snapshot(&node.name, &tag)? {
                self.act(&node.name, Act::Delete(&tag))?;
            }
        }
        Ok(())
    }
}
