//! `cluster`: making, joining and changing the cluster itself.

mod admin;
mod backup;
mod backup_status;
mod backups;
mod check;
mod destination;
pub(super) mod ipv6;
pub(super) mod left_out;
mod location;
pub(super) mod members;
pub(super) mod missing_images;
pub mod prompt;
mod replace;
pub(super) mod restore;
mod restore_namespace;
pub(super) mod restore_status;
mod restore_volumes;
mod rotate;
mod settings;
mod source;
mod support_bundle;
pub(super) mod upgrade;

pub(super) use self::check::{health, write_problems};

use std::net::IpAddr;
use std::path::PathBuf;

use super::node::cluster::{context, init, join, recover};
use crate::error::CliError;
use crate::global::Global;
use crate::session::Session;

pub(crate) const EXAMPLES: &str = "Examples:
  sudo trellis cluster init --name home --advertise-address 192.168.1.10
  trellis cluster token create --ttl 1h
  sudo trellis cluster join --token trellis.v1.… --server 192.168.1.10
  trellis cluster status
  trellis cluster status --check       # exits with 1 if the cluster is unhealthy
  trellis cluster support-bundle support.tar.gz
  trellis cluster settings get
  trellis cluster settings set node-lost-timeout=10m
  trellis cluster settings reset node-lost-timeout
  trellis cluster settings set ipv6=auto
  trellis cluster ipv6                 # what still lacks IPv6
  trellis cluster members -o json
  trellis cluster remove n3            # then run `trellis node reset` there
  trellis cluster add n3               # a machine that was unreachable when it joined
  trellis cluster transfer-leader n2
  trellis cluster backup home.backup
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
  trellis cluster upgrade run trellis-0.10.0-x86_64-linux.tar.gz
  trellis cluster upgrade hold         # before you replace the programs without an installer
  trellis cluster upgrade status
  trellis cluster upgrade finalize
  sudo trellis cluster context         # on a member, to recover administrator access";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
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
    /// Show the IPv6 ranges, and the nodes, Pods and Services that lack IPv6
    Ipv6(ipv6::Args),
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

/// What `init` and `join` ask about this machine.
#[derive(clap::Args, Debug, Clone)]
pub(crate) struct Machine {
    /// Name of this machine's Node [default: the hostname]
    #[arg(long)]
    pub node_name: Option<String>,
    /// IP address that other machines use to reach this one [default: the source address of the route to the cluster, or for init of the default route]
    #[arg(long, value_name = "IP")]
    pub advertise_address: Option<IpAddr>,
    /// Directory to write the node configuration to
    #[arg(long, default_value = "/etc/trellis", env = "TRELLIS_CONFIG_DIR", value_name = "DIR")]
    pub config_dir: PathBuf,
    /// Do not start or enable the systemd services
    #[arg(long)]
    pub no_start: bool,
    /// Also serve the API on this Unix socket
    #[arg(long, value_name = "PATH")]
    pub api_unix_socket: Option<PathBuf>,
    /// Labels of the Node, such as zone=a,disk=ssd
    #[arg(long, value_delimiter = ',', value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Taints of the Node, such as dedicated=gpu:NoSchedule
    #[arg(long, value_delimiter = ',', value_name = "KEY[=VALUE]:EFFECT")]
    pub taints: Vec<String>,
    /// Registries that may be reached without verified TLS
    #[arg(long, value_delimiter = ',', value_name = "HOST[:PORT]")]
    pub insecure_registries: Vec<String>,
}

/// Where an administrator's context goes.
#[derive(clap::Args, Debug, Clone)]
pub(crate) struct Place {
    /// File to write the administrator's context to [default: the same as --config]
    #[arg(long, value_name = "FILE")]
    pub context_out: Option<PathBuf>,
    /// Name of the context [default: the cluster's]
    #[arg(long, value_name = "NAME")]
    pub context_name: Option<String>,
}

/// Does what was asked.
pub(crate) async fn run(global: &Global, action: Action) -> Result<(), CliError> {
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
        Action::Ipv6(a) => ipv6::run(session(), &a).await,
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
