//! The narrow trait through which the chaos runner uses a lab, or the user's own cluster.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use super::{Backend, ChaosBackend, Durability, KubeContext, Power};
use crate::{
    Error, Result,
    base::{layout::Layout, topology::Topology},
    client::Kubectl,
    cluster::up,
};

/// What every cluster under test offers. The rest needs a lab: see [`ChaosTarget::require_lab`].
pub trait ChaosTarget: Send + Sync {
    /// Set for a lab.
    fn as_lab(&self) -> Option<&dyn ChaosBackend>;

    /// Set for the user's own cluster.
    fn remote(&self) -> Option<&KubeContext>;

    /// The lab, or an error which says that `what` needs one.
    fn require_lab(&self, what: &str) -> Result<&dyn ChaosBackend> {
        self.as_lab().ok_or_else(|| Error::lacking(format!("{what} is not available with --context"), "use a lab"))
    }

    /// The API of a [remote](ChaosTarget::remote) cluster.
    fn kubectl(&self) -> Option<&Kubectl> {
        self.remote().map(KubeContext::api)
    }

    /// The nodes that a test may use.
    fn topology(&self) -> &Topology;

    /// The directory of the test's locks and journals.
    fn lab_layout(&self) -> &Layout;

    /// See [`ChaosBackend::cli`].
    fn cli(&self) -> PathBuf;

    /// See [`ChaosBackend::client_command`].
    fn client_command(&self, node: &str) -> Result<Command>;

    /// See [`ChaosBackend::outside_client_command`].
    fn outside_client_command(&self) -> Result<Command>;

    /// See [`ChaosBackend::durability`].
    fn durability(&self, node: &str, path: &Path) -> Durability;

    /// Whether the node is on, off or paused.
    fn power(&self, node: &str) -> Result<Power>;

    /// Cuts the power of the nodes at the same time.
    fn kill_all(&self, nodes: &[String]) -> Result<()>;

    /// Powers a node on, with its daemons.
    fn restart(&self, node: &str) -> Result<()>;

    /// Ends a lab's network faults, or switches on the remote nodes that a test has left off.
    fn heal(&self) -> Result<()>;
}

impl<T: ChaosBackend> ChaosTarget for T {
    fn as_lab(&self) -> Option<&dyn ChaosBackend> {
        Some(self)
    }

    fn remote(&self) -> Option<&KubeContext> {
        ChaosBackend::remote(self)
    }

    fn topology(&self) -> &Topology {
        Backend::topology(self)
    }

    fn lab_layout(&self) -> &Layout {
        ChaosBackend::lab_layout(self)
    }

    fn cli(&self) -> PathBuf {
        ChaosBackend::cli(self)
    }

    fn client_command(&self, node: &str) -> Result<Command> {
        ChaosBackend::client_command(self, node)
    }

    fn outside_client_command(&self) -> Result<Command> {
        ChaosBackend::outside_client_command(self)
    }

    fn durability(&self, node: &str, path: &Path) -> Durability {
        ChaosBackend::durability(self, node, path)
    }

    fn power(&self, node: &str) -> Result<Power> {
        Backend::power(self, node)
    }

    fn kill_all(&self, nodes: &[String]) -> Result<()> {
        Backend::kill_all(self, nodes)
    }

    fn restart(&self, node: &str) -> Result<()> {
        up::restart(self, ChaosBackend::lab_layout(self), node)
    }

    fn heal(&self) -> Result<()> {
        Backend::heal(self)
    }
}

/// Gives a `dyn ChaosBackend` its [`ChaosTarget`]. That is no supertrait, because they share method names.
pub trait AsChaosTarget {
    /// The same lab.
    fn as_target(&self) -> &dyn ChaosTarget;
}

impl<T: ChaosBackend> AsChaosTarget for T {
    fn as_target(&self) -> &dyn ChaosTarget {
        self
    }
}
