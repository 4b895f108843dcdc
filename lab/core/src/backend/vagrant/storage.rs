//! Network disks on VMs: the record of `storage`, the plugin's unit, and the disks' part in snapshots.

use std::{fs, path::Path};

use serde::{Deserialize, Serialize};

use super::Vagrant;
use crate::{
    Error, Result,
    backend::{
        network_disks::{controller, images_of, plugin},
        snapshot::{self, Snapshot},
    },
    base::{
        error::ignore_missing,
        files,
        text_file::read_json,
        topology::{Storage, Topology},
    },
    disk::{images, nbd},
};

const RECORD: &str = "storage.json";
/// A snapshot's manifest and disks, from the start of a restore until its end.
const STAGED: &str = "restoring-disks";

/// The part of the topology that `trellis-lab storage` chooses. The rest comes from the environment.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    storage: Storage,
    classes: Vec<String>,
}

fn remove_tree(directory: &Path) -> Result<()> {
    let removed = trellis_sandbox::cleanup::remove_tree(directory).or_else(ignore_missing);
    removed.map_err(Error::io(format!("remove {}", directory.display())))
}

/// It stops after the Pods, whose disks it unmounts, and before the network.
fn plugin_unit(program: &str) -> String {
    format!(
        "[Unit]\nDescription=Trellis lab: mounts network disks\nStartLimitIntervalSec=0\n\
         After=network.target\nBefore=trellis-pods.service\n\
         [Service]\nEnvironmentFile=-/etc/default/trellis\nExecStartPre=modprobe nbd\nExecStart={program} {}\n\
         Restart=always\nRestartSec=1\n\
         [Install]\nWantedBy=multi-user.target",
        plugin::DAEMON
    )
}

impl Vagrant {
    pub(super) fn with_recorded_storage(mut self) -> Result<Self> {
        let path = self.layout.root.join(RECORD);
        let record = if path.exists() { read_json(&path)? } else { Record::default() };
        self.topology.storage = record.storage;
        self.topology.storage_classes = record.classes;
        Ok(self)
    }

    pub(super) fn record_storage(&self, topology: &Topology) -> Result<()> {
        let record = Record { storage: topology.storage, classes: topology.storage_classes.clone() };
        let text = serde_json::to_vec(&record).map_err(|error| Error::format("the lab's storage", error))?;
        files::write_atomically(&self.layout.root.join(RECORD), &text)
    }

    pub(super) fn check_nbd(&self, node: &str) -> Result<()> {
        self.as_root(node, nbd::device::PROBE).map(drop).map_err(|error| {
            let what = format!("network disks need nbd-client and the kernel module nbd on {node}: {error}");
            Error::lacking(what, "run `apt-get install nbd-client` there, or use a box from `make box`")
        })
    }

    pub(super) fn install_disk_plugin(&self, node: &str) -> Result<()> {
        // Only a node with a directory can have disks attached.
        files::create_private(&self.layout.node(node).root)?;
        let name = format!("trellis-{}.service", plugin::DAEMON);
        if self.as_root(node, &format!("systemctl is-enabled {name} && systemctl start --no-block {name}")).is_ok() {
            return Ok(());
        }
        self.check_nbd(node)?;
        let unit = plugin_unit(&self.client_program(node)?);
        let unit = shlex::try_quote(&unit).map_err(|error| Error::format(&name, error))?;
        let install = format!("printf '%s\\n' {unit} >/etc/systemd/system/{name}; systemctl enable --now {name}; sync");
        self.as_root(node, &install).map(drop)
    }

    /// A restore cuts the power of the VMs that have disks, so they write out what they hold before a snapshot.
    pub(super) fn sync_vms_with_disks(&self, running: &[&str]) -> Result<()> {
        let attachments = images_of(self).attachments()?;
        let mut with_disks = running.iter().filter(|name| attachments.values().any(|node| node == **name));
        with_disks.try_for_each(|node| self.as_root(node, "sync").map(drop))
    }

    /// The VMs must be paused or off.
    pub(super) fn save_disks(&self, snapshot: &mut Snapshot) -> Result<()> {
        let disks = images_of(self).copy_to(snapshot.directory())?;
        snapshot.manifest.vms_with_disks = disks.into_iter().filter_map(|disk| disk.node).collect();
        snapshot.record_network_disks()
    }

    /// The first step of a restore, which changes nothing yet.
    pub(super) fn stage_disks(&self, snapshot: &Snapshot) -> Result<()> {
        snapshot.check_network_disks()?;
        let staged = self.layout.root.join(STAGED);
        remove_tree(&staged)?;
        files::create_private(&staged)?;
        let disks = snapshot.directory().join(images::DIRECTORY);
        files::copy_into(disks.exists().then_some(disks), &staged)?;
        snapshot.write_manifest(&staged)?;
        files::sync_tree(&staged)
    }

    /// Puts the staged disks in place, detached. It can be repeated. Returns the VMs whose saved memory has
    /// connections to disks, which no server would accept.
    pub(super) fn restore_disks(&self) -> Result<Vec<String>> {
        let staged = self.layout.root.join(STAGED);
        if !staged.exists() {
            return Ok(Vec::new());
        }
        let manifest = Snapshot::read(&staged)?.manifest;
        self.release_disks()?;
        images::replace(&self.layout.root, &staged)?;
        self.record_storage(&manifest.topology)?;
        Ok(manifest.vms_with_disks)
    }

    pub(super) fn discard_staged_disks(&self) -> Result<()> {
        remove_tree(&self.layout.root.join(STAGED))
    }

    fn release_disks(&self) -> Result<()> {
        controller::stop(&self.layout)?;
        images_of(self).detach_all()
    }

    /// A snapshot cannot be restored without its VMs, so those with disks go too.
    pub(super) fn remove_storage(&self) -> Result<()> {
        self.release_disks()?;
        self.discard_staged_disks()?;
        remove_tree(&self.layout.root.join(images::DIRECTORY))?;
        for name in snapshot::names(&self.layout) {
            let directory = snapshot::root(&self.layout).join(name);
            if directory.join(images::DIRECTORY).exists() {
                remove_tree(&directory)?;
            }
        }
        let record = self.layout.root.join(RECORD);
        fs::remove_file(&record).or_else(ignore_missing).map_err(Error::io(record.display().to_string()))
    }
}
