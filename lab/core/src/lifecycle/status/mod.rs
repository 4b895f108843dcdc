//! `trellis-lab status`: what the lab knows of its nodes, and what the cluster says of them.

pub mod active;

use std::{sync::mpsc, thread, time::Duration};

use serde::Serialize;
use trellis_model::Resource;
use trellis_proto::patience::stretched;

use self::active::ActiveFault;
use crate::{
    Result,
    backend::{
        Backend, Power,
        network_disks::{self, StorageStatus},
    },
    base::{layout::Layout, topology::Storage},
    client::{Api, api::condition},
    node::control::DaemonState,
};

/// The faults matter most when the API does not answer. This lets one member refuse, and the next one answer.
const API_LIMIT: Duration = Duration::from_secs(8);

/// One lab.
#[derive(Clone, Debug, Serialize)]
pub struct LabStatus {
    /// Its name.
    pub lab: String,
    /// The context of `trellis`.
    pub context: String,
    /// Who leads; none when the API does not answer.
    pub leader: Option<String>,
    /// Its nodes.
    pub nodes: Vec<NodeStatus>,
    /// The faults that are in effect.
    pub faults: Vec<ActiveFault>,
    /// What new claims get, and the network disks.
    pub storage: StorageStatus,
    /// How the user calls `trellis-lab` for this lab.
    #[serde(skip)]
    command: String,
}

/// One node.
#[derive(Clone, Debug, Serialize)]
pub struct NodeStatus {
    /// Its name.
    pub name: String,
    /// Its underlay address.
    pub address: String,
    /// Does it carry the control plane?
    pub control_plane: bool,
    /// Its power.
    pub power: Power,
    /// The Ready condition of its Node; none when the API does not answer or knows no such Node.
    pub ready: Option<String>,
    /// Its daemons; empty when it is off or paused.
    pub daemons: Vec<DaemonState>,
}

/// Looks at everything.
pub fn collect(backend: &dyn Backend, layout: &Layout) -> Result<LabStatus> {
    let topology = backend.topology();
    // A lab whose API is down has a status all the same.
    let has_member = topology.control_planes().any(|node| backend.power(&node.name).is_ok_and(|p| p == Power::On));
    let (sender, receiver) = mpsc::sync_channel(1);
    let contexts = layout.contexts();
    thread::spawn(move || {
        let Some(api) = Api::open(&contexts).ok().filter(|_| has_member) else { return };
        let Ok(status) = api.status() else { return };
        let nodes = api.objects(Resource::Node, "");
        let _ = sender.send((Some(status), api.wait(nodes.list()).map(|list| list.items).unwrap_or_default()));
    });
    let (status, cluster_nodes) = receiver.recv_timeout(stretched(API_LIMIT)).unwrap_or_default();
    let mut nodes = Vec::with_capacity(topology.nodes.len());
    for node in &topology.nodes {
        let power = backend.power(&node.name)?;
        let known = cluster_nodes.iter().find(|n| n["metadata"]["name"] == node.name.as_str());
        nodes.push(NodeStatus {
            name: node.name.clone(),
            address: node.address.to_string(),
            control_plane: node.is_control_plane(),
            power,
            ready: known.and_then(|n| condition(n, "Ready")).map(str::to_owned),
            // A paused init does not answer.
            daemons: if power == Power::On { backend.daemons(&node.name)? } else { Vec::new() },
        });
    }
    let leader = status.and_then(|s| s.members.into_iter().find(|m| m.id == s.leader_id).map(|m| m.name));
    let faults = active::collect(topology, layout, &nodes)?;
    let storage = network_disks::status(topology, layout)?;
    let command = backend.command();
    Ok(LabStatus { lab: topology.name.clone(), context: backend.context(), leader, nodes, faults, storage, command })
}

/// A table for a person.
#[must_use]
pub fn table(status: &LabStatus) -> String {
    let leader = status.leader.as_deref().unwrap_or("unknown (the API server does not respond)");
    let mut text = format!("lab {}  context {}  leader {leader}\n\n", status.lab, status.context);
    text.push_str(&format!("{:<10} {:<15} {:<7} {:<8} {:<24} DAEMONS\n", "NODE", "ADDRESS", "POWER", "READY", "ROLE"));
    for node in &status.nodes {
        let power = format!("{:?}", node.power).to_lowercase();
        let role = if node.control_plane { "control-plane" } else { "worker" };
        let daemons: Vec<String> = node.daemons.iter().map(daemon).collect();
        text.push_str(&format!(
            "{:<10} {:<15} {power:<7} {:<8} {role:<24} {}\n",
            node.name,
            node.address,
            node.ready.as_deref().unwrap_or("-"),
            daemons.join("  ")
        ));
    }
    text.push_str(&storage(status));
    if !status.faults.is_empty() {
        text.push_str("\nActive faults:\n");
    }
    for fault in &status.faults {
        match fault.remedy() {
            Some(remedy) => text.push_str(&format!("  {fault}  (undo: {} {remedy})\n", status.command)),
            None => text.push_str(&format!("  {fault}\n")),
        }
    }
    text
}

/// Empty for a lab that has never had network disks or added classes.
fn storage(status: &LabStatus) -> String {
    let StorageStatus { default, classes, controller_running, disks } = &status.storage;
    if controller_running.is_none() && classes.is_empty() {
        return String::new();
    }
    let volumes = if *default == Storage::Network { "network disks" } else { "local volumes" };
    let mut text = format!("\nStorage: new claims get {volumes}");
    if !classes.is_empty() {
        text.push_str(&format!(", also with the class {}", classes.join(" or ")));
    }
    text.push('\n');
    for disk in disks {
        let place = disk.node.as_ref().map_or_else(|| "detached".to_owned(), |node| format!("attached to {node}"));
        text.push_str(&format!("  {}  {}Mi  {place}\n", disk.name, disk.size_bytes >> 20));
    }
    if *controller_running == Some(false) && status.nodes.iter().any(|node| node.power == Power::On) {
        let remedy = format!("{} storage {default}", status.command);
        text.push_str(&format!("  the disk controller is not running, so no disk can move  (start it: {remedy})\n"));
    }
    text
}

fn daemon(state: &DaemonState) -> String {
    let how = match (state.pid, state.wanted) {
        (Some(_), _) => String::new(),
        (None, true) => format!(" down: {}", state.last_exit.as_deref().unwrap_or("not started yet")),
        (None, false) => " stopped".to_owned(),
    };
    let restarts = if state.restarts > 0 { format!(" ({} restarts)", state.restarts) } else { String::new() };
    format!("{}{how}{restarts}", state.name)
}
