//! Creating and deleting one namespace node of an existing lab. The cluster is not involved.

use std::{
    fs::File,
    io::{Read, Seek, Write},
    net::Ipv4Addr,
    os::unix::fs::OpenOptionsExt,
};

use super::{
    directories,
    outside::{self, egress},
};
use crate::{
    Result,
    backend::{Backend, Namespaces},
    base::{
        cgroup, files,
        layout::{LabFile, Outbound},
        topology::{Node, Topology},
    },
    disk,
    node::identity,
};

impl Namespaces {
    /// Returns the lab with its new topology.
    pub(crate) fn store_topology(&self, topology: Topology) -> Result<Self> {
        let _lock = self.layout().lock()?;
        let has_new_gateway =
            self.outbound() == Outbound::Egress && Some(egress::gateway(&topology)?) != self.gateway();
        if has_new_gateway && let Ok(underlay) = self.underlay() {
            egress::create_router(&topology, underlay.pid())?;
        }
        self.layout().store(&LabFile { topology, ..self.layout().load()? })?;
        self.reload()
    }

    /// The address of the egress gateway, which no node may take.
    pub(crate) fn gateway(&self) -> Option<Ipv4Addr> {
        egress::gateway(self.topology()).ok().filter(|_| self.outbound() == Outbound::Egress)
    }

    /// Creates `node`, which `topology` has in addition to this lab's nodes. It stays off.
    pub(crate) fn create_node(&self, topology: Topology, node: &Node) -> Result<Self> {
        let disk_bytes =
            self.topology().nodes.iter().find_map(|other| disk::size_bytes(&self.layout().node(&other.name)));
        // Stored first, so that `remove` and `down` find whatever an interruption leaves.
        let lab = self.store_topology(topology)?;
        let layout = lab.layout().node(&node.name);
        layout.create()?;
        if let Some(bytes) = disk_bytes {
            disk::create(&layout, bytes)?;
        }
        directories::prepare(&layout)?;
        outside::follow_nodes(&lab)?;
        self.edit_hosts(|hosts| identity::add_host(hosts, &hosts_line(node)));
        Ok(lab)
    }

    /// Cuts the node's power and deletes its files.
    pub(crate) fn delete_node(&self, node: &Node) -> Result<Self> {
        let layout = self.layout().node(&node.name);
        self.cut_power(&node.name)?;
        cgroup::destroy(&self.cgroups_of(&node.name)?)?;
        disk::unmount(&layout)?;
        self.forget_faults_of(&node.name)?;
        files::remove_atomically(&layout.root)?;
        let mut topology = self.topology().clone();
        topology.remove(&node.name);
        let lab = self.store_topology(topology)?;
        outside::follow_nodes(&lab)?;
        let line = hosts_line(node);
        lab.edit_hosts(|hosts| *hosts = hosts.split_inclusive('\n').filter(|other| *other != line).collect());
        Ok(lab)
    }

    /// Changes /etc/hosts on the running nodes. A failure lasts only until that node's next start.
    fn edit_hosts(&self, edit: impl Fn(&mut String)) {
        let rewrite = |pid: i32| {
            let mut options = File::options();
            // An absolute link would lead to this machine's file.
            options.read(true).write(true).custom_flags(nix::libc::O_NOFOLLOW);
            let mut file = options.open(format!("/proc/{pid}/root/etc/hosts"))?;
            let mut hosts = String::new();
            file.read_to_string(&mut hosts)?;
            edit(&mut hosts);
            file.rewind()?;
            file.write_all(hosts.as_bytes())?;
            file.set_len(hosts.len() as u64)?;
            file.sync_all()
        };
        for init in self.topology().nodes.iter().filter_map(|node| self.init_of(&node.name).ok()) {
            let _ = rewrite(init.pid);
        }
    }
}

fn hosts_line(node: &Node) -> String {
    format!("{} {}\n", node.address, node.name)
}
