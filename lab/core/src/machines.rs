//! What every backend of a lab can do with its machines.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use serde::Serialize;

use crate::{
    Error, Result,
    base::{
        concurrency::in_parallel,
        http::Response,
        power_cut::PowerCut,
        process::Output,
        topology::{Node, Topology},
    },
    client::contexts,
    node::control::{DaemonSpec, DaemonState},
};

/// Holds the program name that the user typed, when `trellis-lab` has re-run itself through sudo.
pub const INVOKED_AS: &str = "TRELLIS_LAB_INVOKED_AS";

/// A node's power.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Power {
    /// No power, or never started.
    Off,
    /// It runs.
    On,
    /// It stands still, with everything in it.
    Paused,
}

/// Machines, their power, and the wires between them. Every method may be called by a later
/// process than the one that made the machines.
pub trait Backend: Send + Sync {
    /// What the machines are made of.
    fn topology(&self) -> &Topology;

    /// How a person calls `trellis-lab` for these machines.
    fn command(&self) -> String {
        let program = std::env::var(INVOKED_AS).unwrap_or_else(|_| "trellis-lab".to_owned());
        match self.topology().name.as_str() {
            "lab" => program,
            name => format!("{program} -n {name}"),
        }
    }

    /// Prepares for machines: folders, the network between. No node runs yet.
    fn create(&self) -> Result<()>;

    /// Removes everything, whatever state it is in. A no-op when nothing is there.
    fn destroy(&self) -> Result<()>;

    /// Power on: answers when the node takes commands. A no-op when it runs.
    fn start(&self, node: &str) -> Result<()>;

    /// Power cut: no packet and no process of it after this. A no-op when it is off.
    fn kill(&self, node: &str) -> Result<()>;

    /// A clean shutdown, in which a Pod gets up to `grace` to stop. Returns when the node is off.
    fn shut_down(&self, node: &str, grace: Duration) -> Result<()>;

    /// Shuts the nodes down at the same time.
    fn shut_down_all(&self, nodes: &[String], grace: Duration) -> Result<()> {
        in_parallel(&self.topology().select(nodes)?, |node| self.shut_down(&node.name, grace))
    }

    /// It stands still until [`Backend::resume`].
    fn pause(&self, node: &str) -> Result<()>;

    /// It goes on.
    fn resume(&self, node: &str) -> Result<()>;

    /// Power cut, and its disk is empty afterwards.
    fn wipe(&self, node: &str) -> Result<()>;

    /// Whether the node's disk is known to have nothing of a cluster, as after [`Backend::wipe`].
    fn is_wiped(&self, node: &str) -> Result<bool>;

    /// Fails if [`Backend::wipe`] would destroy more than the node's disk.
    fn check_wipe(&self) -> Result<()> {
        Ok(())
    }

    /// Marks the nodes as being killed or wiped.
    fn announce_power_cut(&self, nodes: &[String]) -> PowerCut;

    /// One power cut of several nodes: all are frozen first, so that none reacts to the loss of another.
    fn kill_all(&self, nodes: &[String]) -> Result<()>;

    /// Pauses the nodes at the same moment, or none if one is off.
    fn pause_all(&self, nodes: &[String]) -> Result<()>;

    /// [`Backend::kill_all`], and their disks are empty afterwards.
    fn wipe_all(&self, nodes: &[String]) -> Result<()> {
        let _cut = self.announce_power_cut(nodes);
        if nodes.len() > 1 {
            self.kill_all(nodes)?;
        }
        nodes.iter().try_for_each(|node| self.wipe(node))
    }

    /// Nodes of different groups do not reach each other; nodes in no group form another one.
    fn partition(&self, groups: &[Vec<String>]) -> Result<()>;

    /// Packets from nodes of the first group to nodes of the second are dropped; those back pass.
    /// Ends an earlier partition.
    fn cut_one_way(&self, from: &[String], to: &[String]) -> Result<()>;

    /// Drops the packets between the two nodes of each pair, in both directions. It replaces an earlier partition.
    fn cut_links(&self, links: &[[String; 2]]) -> Result<()>;

    /// Of the packets from and to a node this share each is lost, in hundredths of a percent
    /// ([`crate::faults::state::WHOLE`] is all); 0 ends it.
    fn lose(&self, node: &str, share: u32) -> Result<()>;

    /// Packets from and to a node take so much longer each way; zero ends it.
    fn delay(&self, node: &str, by: Duration) -> Result<()>;

    /// Everybody reaches everybody; nothing is lost or late.
    fn heal(&self) -> Result<()>;

    /// How it is.
    fn power(&self, node: &str) -> Result<Power>;

    /// Runs a command on a node to its end, with no input.
    fn run(&self, node: &str, argv: &[&str], env: &BTreeMap<String, String>) -> Result<Output>;

    /// Keeps a daemon running on a node.
    fn start_daemon(&self, node: &str, daemon: DaemonSpec) -> Result<()>;

    /// Ends a daemon of a node for good; answers when it is gone.
    fn stop_daemon(&self, node: &str, daemon: &str) -> Result<()>;

    /// Sends a signal to a daemon; it is started again when it ends of it.
    fn signal_daemon(&self, node: &str, daemon: &str, signal: i32) -> Result<()>;

    /// The daemons of a node.
    fn daemons(&self, node: &str) -> Result<Vec<DaemonState>>;

    /// The endpoint (`unix://…` or `https://…`) under which this machine reaches the API member
    /// on that node.
    fn api_endpoint(&self, node: &str) -> String;

    /// Asks a web server over HTTP, as the node itself would.
    fn http_get(&self, node: &str, address: SocketAddr, path: &str, limit: Duration) -> Result<Response>;

    /// Where this machine sees a daemon's log.
    fn log(&self, node: &str, daemon: &str) -> PathBuf;

    /// The context of `trellis` for this cluster.
    fn context(&self) -> String {
        contexts::name_of(&self.topology().name)
    }

    /// A node that starts has its daemons started by itself, as an installation does.
    fn daemons_start_themselves(&self) -> bool {
        false
    }

    /// Where this machine can watch the gossip of that node; none where it is out of reach.
    fn membership_socket(&self, node: &str) -> Option<PathBuf>;
}

/// The nodes that are in this state, in the order of the topology.
pub fn nodes_with(lab: &dyn Backend, power: Power) -> Result<Vec<&Node>> {
    let mut nodes = Vec::new();
    for node in &lab.topology().nodes {
        if lab.power(&node.name)? == power {
            nodes.push(node);
        }
    }
    Ok(nodes)
}

pub(crate) fn unfinished_restore(lab: &dyn Backend) -> Error {
    let how = format!("`{} start --all` finishes it", lab.command());
    Error::lacking(format!("the restore of a snapshot of lab {} has not finished", lab.topology().name), how)
}
