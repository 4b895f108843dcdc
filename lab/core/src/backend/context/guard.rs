//! The label with which a cluster's owner allows chaos tests in a Namespace or on a Node.

use std::collections::BTreeSet;

use crate::{Error, Result, client::Kubectl};

/// The label's key.
pub const LABEL: &str = "trellis.dev/chaos";
/// The label's value.
pub const VALUE: &str = "allowed";
/// Both, as `kubectl` takes them.
pub const SELECTOR: &str = "trellis.dev/chaos=allowed";

/// What had the label at one moment.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Allowed {
    /// By name.
    pub namespaces: BTreeSet<String>,
    /// By name.
    pub nodes: BTreeSet<String>,
}

impl Allowed {
    /// Asks the cluster.
    pub fn read(kubectl: &Kubectl) -> Result<Self> {
        let printed = kubectl.run(&["get", "namespaces,nodes", "--selector", SELECTOR, "--output=name"])?;
        let names = |kind| printed.lines().filter_map(|line| line.strip_prefix(kind)).map(str::to_owned).collect();
        Ok(Self { namespaces: names("namespace/"), nodes: names("node/") })
    }

    /// Fails with the command that adds the label.
    pub fn require_namespace(&self, name: &str) -> Result<()> {
        if self.namespaces.contains(name) { Ok(()) } else { Err(refusal("namespace", name)) }
    }

    /// Fails with the command that adds the label.
    pub fn require_node(&self, name: &str) -> Result<()> {
        if self.nodes.contains(name) { Ok(()) } else { Err(refusal("node", name)) }
    }
}

pub(super) fn refusal(kind: &str, name: &str) -> Error {
    let how = format!("if it should, run `kubectl label {kind} {name} {SELECTOR}`");
    Error::lacking(format!("{kind} {name} does not allow chaos tests"), how)
}
