//! A context as a [`ChaosTarget`]. Of a cluster's machines, only the power and the helpers are within reach.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use super::{
    KubeContext, guard,
    power::{self, Switch},
};
use crate::{
    Error, Result,
    backend::{
        ChaosBackend, ChaosTarget, Durability, Power,
        chaos::{local_client_command, on_any_machine},
    },
    base::{concurrency::in_parallel, layout::Layout, topology::Topology},
};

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

impl ChaosTarget for KubeContext {
    fn as_lab(&self) -> Option<&dyn ChaosBackend> {
        None
    }

    fn remote(&self) -> Option<&KubeContext> {
        Some(self)
    }

    fn topology(&self) -> &Topology {
        &self.topology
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

    fn outside_client_command(&self) -> Result<Command> {
        Ok(local_client_command())
    }

    fn durability(&self, _: &str, path: &Path) -> Durability {
        on_any_machine(path)
    }

    fn power(&self, node: &str) -> Result<Power> {
        self.switch(node)?.status()
    }

    fn kill_all(&self, nodes: &[String]) -> Result<()> {
        in_parallel(&self.topology.select(nodes)?, |node| self.switch(&node.name)?.off())
    }

    fn restart(&self, node: &str) -> Result<()> {
        self.switch(node)?.on()
    }

    fn heal(&self) -> Result<()> {
        power::restore(&self.layout.root)
    }
}
