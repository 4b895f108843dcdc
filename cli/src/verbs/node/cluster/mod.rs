//! The subcommands of `cluster` that work on this machine.

pub mod context;
pub mod init;
pub mod join;
mod preflight;
mod ranges;
pub mod rebuild;
pub mod recover;
pub mod restore;
mod salvage;
mod staging;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use trellis_model::names;
use trellis_proto::node_config::{MemberAddress, NodeConfig, Role, VERSION, write_private};

use crate::error::{CliError, about};
use crate::machine::{ports, services};
use crate::verbs::cluster::{Machine, Place, prompt, upgrade};

/// Label of Nodes that carry the control plane, as kubeadm sets it.
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// An address for documents (TEST-NET-1): the default route leads there.
pub(crate) const TEST_NET: &str = "192.0.2.1:9";

impl Machine {
    fn node_name(&self) -> Result<String, CliError> {
        let name = match &self.node_name {
            Some(n) => n.clone(),
            None => rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase(),
        };
        match names::check_dns1123_subdomain(&name).into_iter().next() {
            None => Ok(name),
            Some(why) => Err(CliError::Usage(format!("node name {name:?}: {why}; choose one with --node-name"))),
        }
    }

    /// The address given, or the one that the kernel would send from: to one of `servers`, which are machines of the
    /// same network, else to anywhere.
    fn address(&self, servers: &[String]) -> Result<IpAddr, CliError> {
        if let Some(ip) = self.advertise_address {
            if ip.is_unspecified() || ip.is_loopback() {
                return Err(CliError::Usage(format!(
                    "--advertise-address={ip}: other machines cannot reach this address"
                )));
            }
            return Ok(ip);
        }
        let endpoints: Vec<String> = servers.iter().map(|s| join::endpoint(s)).collect();
        let peers = endpoints.iter().filter_map(|e| e.strip_prefix("https://"));
        peers.chain([TEST_NET]).find_map(trellis_proto::address::source_for).ok_or_else(|| {
            CliError::Usage(
                "cannot detect this machine's address because it has no route; specify --advertise-address".into(),
            )
        })
    }

    /// It is not an error, because the interface may be configured later.
    fn warn_if_address_is_unassigned(&self) {
        if let Some(ip) = self.advertise_address.filter(|ip| !trellis_proto::address::is_assigned(*ip)) {
            eprintln!(
                "Warning: no interface of this machine has the advertised address {ip}; configure it, or change the \
                 node's address with `sudo trellis node set-address`"
            );
        }
    }

    fn labels(&self, control_plane: bool) -> Result<BTreeMap<String, String>, CliError> {
        let mut out = BTreeMap::new();
        for text in &self.labels {
            let (k, v) =
                text.split_once('=').ok_or_else(|| CliError::Usage(format!("--labels {text}: expected KEY=VALUE")))?;
            let bad = names::check_qualified_name(k).into_iter().chain(names::check_label_value(v)).next();
            if let Some(why) = bad {
                return Err(CliError::Usage(format!("--labels {text}: {why}")));
            }
            if trellis_model::node_labels::is_restricted(k) && !(control_plane && k == CONTROL_PLANE_LABEL) {
                eprintln!(
                    "Warning: a node cannot give itself the label {k}; set it with `trellis label node NAME {text}`"
                );
                continue;
            }
            out.insert(k.to_owned(), v.to_owned());
        }
        if control_plane {
            out.insert(CONTROL_PLANE_LABEL.to_owned(), String::new());
        }
        Ok(out)
    }

    fn taints(&self) -> Result<Vec<serde_json::Value>, CliError> {
        self.taints
            .iter()
            .map(|t| {
                let (left, effect) = t
                    .split_once(':')
                    .filter(|(_, e)| matches!(*e, "NoSchedule" | "PreferNoSchedule" | "NoExecute"))
                    .ok_or_else(|| CliError::Usage(format!("--taints {t}: expected KEY[=VALUE]:EFFECT")))?;
                let (key, value) = left.split_once('=').unwrap_or((left, ""));
                let mut taint = serde_json::json!({"key": key, "effect": effect});
                if !value.is_empty() {
                    taint["value"] = value.into();
                }
                Ok(taint)
            })
            .collect()
    }

    /// The configuration of a node with these flags. The caller adds the members.
    fn config(&self, cluster: &str, node: &str, ip: IpAddr, roles: Vec<Role>) -> Result<NodeConfig, CliError> {
        Ok(NodeConfig {
            version: VERSION,
            node_name: node.to_owned(),
            cluster_name: cluster.to_owned(),
            advertise_address: ip,
            members: Vec::new(),
            api_unix_socket: self.api_unix_socket.clone(),
            labels: self.labels(roles.contains(&Role::ControlPlane))?,
            roles,
            taints: self.taints()?,
            insecure_registries: self.insecure_registries.clone(),
        })
    }

    /// What this machine is already, if anything.
    fn existing(&self) -> Result<Option<NodeConfig>, CliError> {
        match NodeConfig::load(&self.config_dir) {
            Ok(c) => Ok(Some(c)),
            Err(e) if e.is_missing() => Ok(None),
            Err(e) => Err(CliError::local(e)),
        }
    }
}

fn member_at(id: u64, name: &str, ip: IpAddr) -> MemberAddress {
    MemberAddress { id, name: name.to_owned(), api_address: api_address(ip), peer_address: peer_address(ip) }
}

fn api_address(ip: IpAddr) -> String {
    SocketAddr::new(ip, trellis_proto::ports::API).to_string()
}

fn peer_address(ip: IpAddr) -> String {
    SocketAddr::new(ip, trellis_proto::ports::PEER).to_string()
}

/// Refuses when a port is taken that a daemon of this machine will need: it would say so in its
/// log only. A configuration in a place of its own may be for another network namespace.
fn ports_free(config_dir: &Path, roles: &[Role]) -> Result<(), CliError> {
    if config_dir != Path::new(services::CONFIG_DIR) {
        return Ok(());
    }
    match ports::taken(roles) {
        none if none.is_empty() => Ok(()),
        some => Err(CliError::Local(format!("{}: free the ports first; nothing was written", some.join("; ")))),
    }
}

/// Starts the services, where an installation brought them and they were wanted.
fn start(machine: &Machine) -> Result<bool, CliError> {
    if machine.no_start { Ok(false) } else { services::start(&machine.config_dir) }
}

/// Writes a file below the configuration folder, for its owner only.
fn write(dir: &Path, name: &str, content: &[u8]) -> Result<(), CliError> {
    let path = dir.join(name);
    write_private(&path, content).map_err(|e| CliError::Local(format!("{}: {e}", path.display())))
}

/// Renames the encryption key of an earlier setup whose node.json is gone. Nothing else opens that member's Secrets.
fn set_encryption_key_aside(dir: &Path) -> Result<(), CliError> {
    let key = dir.join("keys/kek");
    if !key.is_file() {
        return Ok(());
    }
    let mut candidates = (1..=u32::MAX).map(|n| dir.join(format!("keys/kek-old{n}")));
    let free = candidates.find(|path| path.symlink_metadata().is_err()).unwrap_or_default();
    std::fs::rename(&key, &free).map_err(about(&key))?;
    eprintln!("The encryption key of an earlier setup was renamed to {}.", free.display());
    Ok(())
}

fn roles(control_plane: bool, worker: bool) -> Vec<Role> {
    let all = [(control_plane, Role::ControlPlane), (worker, Role::Worker)];
    all.into_iter().filter(|(on, _)| *on).map(|(_, r)| r).collect()
}

#[cfg(test)]
mod tests;
