//! `cluster`: making, joining and changing the cluster itself.

mod admin;
mod backup;
mod backup_status;
mod backups;
mod check;
mod context;
mod destination;
mod init;
mod join;
mod left_out;
mod location;
pub(super) mod members;
pub(super) mod missing_images;
mod preflight;
pub mod prompt;
mod rebuild;
mod recover;
mod replace;
mod restore;
mod restore_namespace;
pub(super) mod restore_status;
mod restore_volumes;
mod rotate;
mod salvage;
mod settings;
mod source;
mod staging;
mod support_bundle;
pub(super) mod upgrade;

pub(super) use self::check::{member_problems, write_problems};

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use trellis_model::names;
use trellis_proto::node_config::{MemberAddress, NodeConfig, Role, VERSION, write_private};

use crate::error::CliError;
use crate::global::Global;
use crate::machine::{ports, services};
use crate::session::Session;

pub const EXAMPLES: &str = "Examples:
  sudo trellis cluster init --name home --advertise-address 192.168.1.10
  trellis cluster token create --ttl 1h
  sudo trellis cluster join --token trellis.v1.… --server 192.168.1.10
  trellis cluster status
  trellis cluster status --check       # exits with 1 if the cluster is unhealthy
  trellis cluster support-bundle support.tar.gz
  trellis cluster settings get
  trellis cluster settings set node-lost-timeout=10m
  trellis cluster settings reset node-lost-timeout
  trellis cluster members -o json
  trellis cluster remove n3            # then stop its control plane and delete its data
  trellis cluster add n3               # a machine that was unreachable when it joined
  trellis cluster transfer-leader n2
  trellis cluster backup home.backup --volumes
  sudo trellis cluster restore home.backup
  trellis cluster restore home.backup --volumes-only    # once the other nodes have joined
  trellis cluster restore home.backup --only-namespace shop
  trellis cluster restore home.backup --only-namespace shop --as shop-copy
  trellis cluster restore-status
  trellis cluster restore-cancel
  trellis cluster settings set backup-schedule=@daily
  trellis cluster backup --now         # runs the scheduled backup
  trellis cluster backups
  trellis cluster backup-status
  sudo trellis cluster recover         # on a surviving member, after the majority is lost for good
  trellis cluster replace n3           # lets another machine join under that name
  trellis cluster admin list
  trellis cluster admin create backup-job --context-out backup-job.json
  trellis cluster admin revoke admin   # after a certificate was lost; replaces your own
  trellis cluster rotate ca            # or gossip-key, encryption-key, token-key
  trellis cluster upgrade run trellis-0.8.0-x86_64-linux.tar.gz
  trellis cluster upgrade hold         # before the last member is upgraded
  trellis cluster upgrade status
  trellis cluster upgrade finalize
  sudo trellis cluster context         # on a member, to recover administrator access";

/// Label of Nodes that carry the control plane, as kubeadm sets it.
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

#[derive(clap::Subcommand, Debug)]
pub enum Action {
    /// Create a cluster with this machine as its first member
    Init(init::Args),
    /// Join this machine to a cluster
    Join(join::Args),
    /// Manage join tokens
    #[command(subcommand)]
    Token(members::Token),
    /// List the members of the control plane
    Members(members::List),
    /// Add a joined machine to the control plane
    Add(members::Add),
    /// Remove a member, or a machine that joined and never became a Node
    Remove {
        /// Member name or ID
        member: String,
    },
    /// Transfer leadership to another member
    TransferLeader {
        /// Member name or ID [default: the most up-to-date follower]
        member: Option<String>,
    },
    /// Show the status of the control plane
    Status(members::Status),
    /// Collect versions, settings, health, Events and the daemons' logs for a bug report
    SupportBundle(support_bundle::Args),
    /// Show or change the cluster settings
    Settings(settings::Args),
    /// Recreate a lost or expired administrator context (as root on a member)
    Context(context::Args),
    /// Write an encrypted backup of all objects, the cluster's keys, and optionally the volumes
    Backup(backup::Args),
    /// List the scheduled backups on the members and in S3
    Backups(backups::Args),
    /// Show the schedule and the last results of scheduled backups
    BackupStatus(backup_status::Args),
    /// Restore a backup, on a new machine or on a member (as root)
    Restore(restore::Args),
    /// Show the progress of the current or last restore of volumes
    RestoreStatus(restore_status::Args),
    /// Cancel the restore of volumes, unless it has begun to replace data
    RestoreCancel {
        /// Also if --only-namespace has replaced objects, which stay those of the backup, or if the swap has begun;
        /// volumes that it has not reached then stay closed to Pods
        #[arg(long)]
        force: bool,
    },
    /// Make this member a cluster of its own after the majority is lost (as root on a member)
    Recover(recover::Args),
    /// Let a new machine join under a node's name and take over its Node and Pods
    Replace {
        /// Name of the node
        node: String,
    },
    /// Replace one of the cluster's keys without stopping Pods, or resume doing so
    Rotate(rotate::Args),
    /// Run, hold, inspect or finalize an upgrade
    #[command(subcommand)]
    Upgrade(upgrade::Command),
    /// Manage administrators' certificates
    #[command(subcommand)]
    Admin(admin::Action),
}

/// An address for documents (TEST-NET-1): the default route leads there.
pub const TEST_NET: &str = "192.0.2.1:9";

/// What `init` and `join` ask about this machine.
#[derive(clap::Args, Debug, Clone)]
struct Machine {
    /// Name of this machine's Node [default: the hostname]
    #[arg(long)]
    node_name: Option<String>,
    /// IP address that other machines use to reach this one [default: the source address of the route to the cluster, or for init of the default route]
    #[arg(long, value_name = "IP")]
    advertise_address: Option<IpAddr>,
    /// Directory to write the node configuration to
    #[arg(long, default_value = "/etc/trellis", env = "TRELLIS_CONFIG_DIR", value_name = "DIR")]
    config_dir: PathBuf,
    /// Do not start or enable the systemd services
    #[arg(long)]
    no_start: bool,
    /// Also serve the API on this Unix socket
    #[arg(long, value_name = "PATH")]
    api_unix_socket: Option<PathBuf>,
    /// Labels of the Node, such as zone=a,disk=ssd
    #[arg(long, value_delimiter = ',', value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Taints of the Node, such as dedicated=gpu:NoSchedule
    #[arg(long, value_delimiter = ',', value_name = "KEY[=VALUE]:EFFECT")]
    taints: Vec<String>,
    /// Registries that may be reached without verified TLS
    #[arg(long, value_delimiter = ',', value_name = "HOST[:PORT]")]
    insecure_registries: Vec<String>,
}

/// Does what was asked.
pub async fn run(global: &Global, action: Action) -> Result<(), CliError> {
    let session = || Session::open(global);
    match action {
        Action::Init(a) => init::run(global, &a),
        Action::Join(a) => join::run(&a).await,
        Action::Token(action) => members::token(global, action).await,
        Action::Members(a) => members::list(global, &a).await,
        Action::Add(a) => members::add(global, a).await,
        Action::Remove { member } => members::remove(global, member).await,
        Action::TransferLeader { member } => members::transfer(global, member.unwrap_or_default()).await,
        Action::Status(a) => members::status(global, &a).await,
        Action::SupportBundle(a) => support_bundle::run(global, &a).await,
        Action::Settings(a) => settings::run(session(), a).await,
        Action::Context(a) => context::run(global, &a).await,
        Action::Backup(a) => backup::run(session(), &a).await,
        Action::Backups(a) => backups::list(session(), &a).await,
        Action::BackupStatus(a) => backup_status::run(session(), &a).await,
        Action::Restore(a) => restore::run(global, &a).await,
        Action::RestoreStatus(a) => restore_status::show(session(), &a).await,
        Action::RestoreCancel { force } => restore_status::cancel(session(), force).await,
        Action::Recover(a) => recover::run(&a).await,
        Action::Replace { node } => replace::run(session(), &node).await,
        Action::Rotate(a) => rotate::run(global, &a).await,
        Action::Upgrade(action) => upgrade::run(global, action).await,
        Action::Admin(action) => admin::run(global, action).await,
    }
}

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

fn host_port(ip: IpAddr, port: u16) -> String {
    SocketAddr::new(ip, port).to_string()
}

fn api_address(ip: IpAddr) -> String {
    host_port(ip, trellis_proto::ports::API)
}

fn peer_address(ip: IpAddr) -> String {
    host_port(ip, trellis_proto::ports::PEER)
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

fn roles(control_plane: bool, worker: bool) -> Vec<Role> {
    let all = [(control_plane, Role::ControlPlane), (worker, Role::Worker)];
    all.into_iter().filter(|(on, _)| *on).map(|(_, r)| r).collect()
}

#[cfg(test)]
mod tests;
