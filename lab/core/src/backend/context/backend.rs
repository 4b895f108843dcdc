//! The back end's traits. Of a cluster's machines, only the power and the helpers are within reach.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, process::Command, time::Duration};

use super::{
    KubeContext, guard,
    power::{self, Switch},
};
use crate::{
    Error, Result,
    backend::{Backend, ChaosBackend, Power},
    base::{concurrency::in_parallel, http::Response, layout::Layout, process::Output, topology::Topology},
    node::control::{DaemonSpec, DaemonState},
};

fn needs_lab<T>(what: &str) -> Result<T> {
    Err(Error::Lacking { what: format!("{what} is not available with --context"), how: "use a lab".to_owned() })
}

impl KubeContext {
    fn require_node(&self, node: &str) -> Result<()> {
        self.topology.node(node).map(drop).map_err(|_| guard::refusal("node", node))
    }

    fn switch<'a>(&'a self, node: &'a str) -> Result<Switch<'a>> {
        self.require_node(node)?;
        let missing = || Error::lacking(format!("cannot switch the power of node {node}"), "add --power-command");
        let program = self.settings.power_command.as_deref().ok_or_else(missing)?;
        Ok(Switch { program, node, state: &self.layout.root })
    }
}

impl Backend for KubeContext {
    fn topology(&self) -> &Topology {
        &self.topology
    }

    fn start(&self, node: &str) -> Result<()> {
        self.switch(node)?.on()
    }

    fn kill(&self, node: &str) -> Result<()> {
        self.switch(node)?.off()
    }

    fn kill_all(&self, nodes: &[String]) -> Result<()> {
        in_parallel(&self.topology.select(nodes)?, |node| self.kill(&node.name))
    }

    fn power(&self, node: &str) -> Result<Power> {
        self.switch(node)?.status()
    }

    fn heal(&self) -> Result<()> {
        power::restore(&self.layout.root)
    }

    fn daemons_start_themselves(&self) -> bool {
        true
    }

    fn api_endpoint(&self, _: &str) -> String {
        self.server.clone()
    }

    fn log(&self, node: &str, daemon: &str) -> PathBuf {
        self.layout.node(node).log(daemon)
    }

    fn membership_socket(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn create(&self) -> Result<()> {
        needs_lab("creating nodes")
    }

    fn destroy(&self) -> Result<()> {
        needs_lab("removing nodes")
    }

    fn shut_down(&self, _: &str, _: Duration) -> Result<()> {
        needs_lab("a shutdown")
    }

    fn pause(&self, _: &str) -> Result<()> {
        needs_lab("pausing a node")
    }

    fn pause_all(&self, _: &[String]) -> Result<()> {
        needs_lab("pausing a node")
    }

    fn resume(&self, _: &str) -> Result<()> {
        needs_lab("resuming a node")
    }

    fn wipe(&self, _: &str) -> Result<()> {
        needs_lab("wiping a node")
    }

    fn wipe_all(&self, _: &[String]) -> Result<()> {
        needs_lab("wiping a node")
    }

    fn partition(&self, _: &[Vec<String>]) -> Result<()> {
        needs_lab("a partition")
    }

    fn cut_one_way(&self, _: &[String], _: &[String]) -> Result<()> {
        needs_lab("a partition")
    }

    fn cut_links(&self, _: &[[String; 2]]) -> Result<()> {
        needs_lab("a partition")
    }

    fn lose(&self, _: &str, _: u32) -> Result<()> {
        needs_lab("packet loss on a node")
    }

    fn delay(&self, _: &str, _: Duration) -> Result<()> {
        needs_lab("a delay on a node")
    }

    fn run(&self, _: &str, _: &[&str], _: &BTreeMap<String, String>) -> Result<Output> {
        needs_lab("a command on a node")
    }

    fn start_daemon(&self, _: &str, _: DaemonSpec) -> Result<()> {
        needs_lab("starting a daemon")
    }

    fn stop_daemon(&self, _: &str, _: &str) -> Result<()> {
        needs_lab("stopping a daemon")
    }

    fn signal_daemon(&self, _: &str, _: &str, _: i32) -> Result<()> {
        needs_lab("killing a daemon")
    }

    fn daemons(&self, _: &str) -> Result<Vec<DaemonState>> {
        needs_lab("listing daemons")
    }

    fn http_get(&self, _: &str, _: SocketAddr, _: &str, _: Duration) -> Result<Response> {
        needs_lab("a request without the helper")
    }
}

impl ChaosBackend for KubeContext {
    fn remote(&self) -> Option<&KubeContext> {
        Some(self)
    }

    fn lab_layout(&self) -> &Layout {
        &self.layout
    }

    /// A script that runs `kubectl`, because the real program would address another cluster.
    fn cli(&self) -> PathBuf {
        self.layout.root.join("bin/trellis")
    }

    fn client_command(&self, node: &str) -> Result<Command> {
        self.require_node(node)?;
        self.helpers.client_command(node)
    }

    fn has_own_disk(&self, _: &str) -> bool {
        false
    }

    fn add_disk(&self, _: &str) -> Result<()> {
        needs_lab("adding a disk")
    }

    fn log_position(&self, _: &str, _: &str) -> u64 {
        0
    }

    fn log_since(&self, _: &str, _: &str, _: u64) -> Result<Vec<u8>> {
        needs_lab("a daemon's log")
    }
}
