//! A cluster that the user already has, reached through a context of their kubeconfig.

mod backend;
pub mod guard;
pub mod helpers;
mod lease;
mod power;
mod session;

use std::{
    collections::BTreeSet,
    env,
    path::PathBuf,
    sync::{Mutex, MutexGuard},
};

use sha2::{Digest, Sha256};
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::node_config::Role;

pub use self::lease::{NAME as LEASE, NAMESPACE};
use self::{helpers::Helpers, session::Session};
use crate::{
    Error, Result,
    base::{
        concurrency::lock,
        layout::Layout,
        topology::{self, Topology},
    },
    client::Kubectl,
};

/// Each node needs several `kubectl` processes on this machine.
const MAX_NODES: usize = 32;
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// What the command line says about the cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Settings {
    /// Replaces [`helpers::DEFAULT_IMAGE`].
    pub helper_image: Option<String>,
    /// Run as `PROGRAM off|on|status NODE`.
    pub power_command: Option<PathBuf>,
    /// Whether data checks may run.
    pub allow_writes: bool,
}

impl Settings {
    /// The image of the helpers, which also gives the data clients their shell.
    #[must_use]
    pub fn image(&self) -> &str {
        self.helper_image.as_deref().unwrap_or(helpers::DEFAULT_IMAGE)
    }
}

/// The chaos back end of `--context`. It changes nothing in the cluster before [`KubeContext::begin`].
pub struct KubeContext {
    kubectl: Kubectl,
    server: String,
    settings: Settings,
    /// Its root holds the locks, and what must be undone if the test is killed.
    layout: Layout,
    /// Only the Nodes that have the [label](guard::SELECTOR).
    topology: Topology,
    is_trellis: bool,
    helpers: Helpers,
    namespaces: Mutex<BTreeSet<String>>,
    session: Mutex<Option<Session>>,
}

impl KubeContext {
    /// Reads only the kubeconfig, so that a node can be powered on while the API is down. It has no nodes.
    pub fn offline(name: &str) -> Result<Self> {
        let kubectl = Kubectl::new(name)?;
        let server = kubectl.run(&["config", "view", "--minify", "--output=jsonpath={.clusters[0].cluster.server}"])?;
        // Two kubeconfigs may use one name for different clusters.
        let digest = Sha256::digest(format!("{name}\n{server}"));
        let key: String = digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        Ok(Self {
            layout: Layout { root: state_home()?.join("trellis/chaos").join(key), name: name.to_owned() },
            topology: Topology { name: name.to_owned(), nodes: Vec::new(), ..Topology::simple("context", 1, 0)? },
            helpers: Helpers::new(&kubectl, NAMESPACE, helpers::DEFAULT_IMAGE, &[]),
            kubectl,
            server,
            is_trellis: false,
            settings: Settings::default(),
            namespaces: Mutex::default(),
            session: Mutex::default(),
        })
    }

    /// Finds the Nodes that allow chaos tests.
    pub fn open(name: &str, mut settings: Settings) -> Result<Self> {
        settings.power_command = settings.power_command.as_deref().map(power::locate).transpose()?;
        let mut context = Self::offline(name)?;
        context.kubectl.cache_credentials()?;
        let nodes: Vec<Node> = context.kubectl.list("", guard::SELECTOR)?;
        if !(1..=MAX_NODES).contains(&nodes.len()) {
            return Err(Error::Lacking {
                what: format!("{} Nodes of context {name:?} have the label {}", nodes.len(), guard::SELECTOR),
                how: format!("allow faults on 1 to {MAX_NODES} with `kubectl label node NAME {}`", guard::SELECTOR),
            });
        }
        context.topology.nodes = nodes.iter().map(machine_of).collect::<Result<_>>()?;
        let names: Vec<String> = context.topology.nodes.iter().map(|node| node.name.clone()).collect();
        context.helpers = Helpers::new(&context.kubectl, NAMESPACE, settings.image(), &names);
        context.helpers.check_nodes()?;
        let mut systems = nodes.iter().filter_map(|node| node.status.as_ref()?.node_info.as_ref());
        context.is_trellis = systems.any(|system| system.container_runtime_version.starts_with("trellis://"));
        context.settings = settings;
        Ok(context)
    }

    /// The cluster's API.
    pub fn api(&self) -> &Kubectl {
        &self.kubectl
    }

    /// The URL of the API server.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// Otherwise the cluster is taken for Kubernetes.
    pub fn is_trellis(&self) -> bool {
        self.is_trellis
    }

    /// As given to [`KubeContext::open`].
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The Namespaces that the current run observes.
    pub fn namespaces(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock(&self.namespaces)
    }
}

fn state_home() -> Result<PathBuf> {
    let directory = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let home = directory("XDG_STATE_HOME").or_else(|| Some(directory("HOME")?.join(".local/state")));
    home.ok_or_else(|| Error::lacking("there is no directory for the undo journal", "set HOME or XDG_STATE_HOME"))
}

fn machine_of(node: &Node) -> Result<topology::Node> {
    let name = node.metadata.name.clone().unwrap_or_default();
    let refuse = |why: &str| Error::format(format!("node {name:?}"), why);
    // It becomes a file name, and an argument of the power command.
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !name.chars().all(is_valid) {
        return Err(refuse("its name is not a DNS name"));
    }
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let address = addresses.filter(|one| one.type_ == "InternalIP").find_map(|one| one.address.parse().ok());
    let address = address.ok_or_else(|| refuse("it has no IPv4 InternalIP"))?;
    let mut roles = vec![Role::Worker];
    if node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTROL_PLANE_LABEL)) {
        roles.push(Role::ControlPlane);
    }
    Ok(topology::Node::existing(name, roles, address))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::client::decode;

    #[test]
    fn a_node_needs_a_dns_name_and_an_internal_ipv4_address() {
        let machine = |name: &str, kind: &str| {
            let addresses =
                json!([{"type": "InternalIP", "address": "fd00::1"}, {"type": kind, "address": "10.0.0.1"}]);
            machine_of(&decode(&json!({"metadata": {"name": name}, "status": {"addresses": addresses}})).unwrap())
        };
        assert_eq!(machine("a-1.example", "InternalIP").unwrap().address.to_string(), "10.0.0.1");
        assert!(machine("a", "ExternalIP").is_err());
        assert!(machine("-a", "InternalIP").is_err() && machine("a/b", "InternalIP").is_err());
    }
}
