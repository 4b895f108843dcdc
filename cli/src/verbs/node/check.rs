//! `node check`: can this machine carry a node?

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use ipnetwork::{IpNetwork, Ipv4Network};
use trellis_model::dual_stack::{RangeError, Ranges};
use trellis_proto::netd::StatusReply;
use trellis_proto::node_config::{NodeConfig, Role};

use crate::error::CliError;
use crate::machine::facts::{Facts, Grade, Line, judge};
use crate::machine::firewall::{Firewall, published_ranges};
use crate::machine::{ipv6, peers, pod_dns, trials};
use crate::output;

const API_TIMEOUT: Duration = Duration::from_secs(1);
/// That of `cluster init`.
const DEFAULT_POD_CIDR: Ipv4Network = match Ipv4Network::new_checked(Ipv4Addr::new(10, 244, 0, 0), 16) {
    Some(network) => network,
    None => panic!("invalid prefix length"),
};

/// Arguments of `node check`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Role to check for (repeatable) [default: both]
    #[arg(long, value_parser = ["control-plane", "worker"])]
    role: Vec<String>,
    /// Directory of the node configuration
    #[arg(long, default_value = "/etc/trellis", env = "TRELLIS_CONFIG_DIR", value_name = "DIR")]
    config_dir: PathBuf,
    /// Data directory
    #[arg(long, default_value = "/var/lib/trellis", value_name = "DIR")]
    data_dir: PathBuf,
    /// Directory of the sockets
    #[arg(long, default_value = "/run/trellis", env = "TRELLIS_RUN_DIR", value_name = "DIR")]
    run_dir: PathBuf,
    /// Do not test cluster DNS from this node's Pods
    #[arg(long)]
    skip_dns: bool,
    /// CIDR range of Pod IPs [default: the cluster's, or 10.244.0.0/16]
    #[arg(long, value_name = "CIDR")]
    pod_cidr: Option<Ipv4Network>,
    /// Also check IPv6, with these ranges of Pods and Services [default: the cluster's, if it has IPv6]
    #[arg(long, value_name = "CIDR,CIDR", value_parser = parse_ranges)]
    ipv6: Option<Ranges>,
    /// First run the firewall commands that the check would print
    #[arg(long)]
    open_firewall: bool,
    /// Clients that must reach node ports, load balancers and host ports (repeatable; 0.0.0.0/0 or ::/0 is anyone)
    #[arg(long, value_name = "CIDR")]
    publish_to: Vec<IpNetwork>,
    /// For install.sh: a firewall or a full disk must not prevent an installation or an upgrade
    #[arg(long, hide = true, env = "TRELLIS_INSTALLING")]
    installing: bool,
}

/// Prints a line for each thing looked at; fails when a node cannot run here.
pub(crate) async fn run(args: &Args) -> Result<(), CliError> {
    let wants = |role: &str| args.role.is_empty() || args.role.iter().any(|r| r == role);
    // The ports of a machine that is a node already are taken by itself.
    let known = NodeConfig::load(&args.config_dir).ok();
    let roles: Vec<Role> = [("control-plane", Role::ControlPlane), ("worker", Role::Worker)]
        .into_iter()
        .filter(|(name, _)| wants(name))
        .map(|(_, role)| role)
        .collect();
    let mut facts = Facts::of_this_machine(&roles, &args.data_dir);
    if known.is_some() {
        facts.ports_taken.clear();
    }
    let mut lines = judge(&facts);
    let status = pod_dns::netd_status(&args.run_dir).await;
    let roles = known.as_ref().map_or(&roles, |node| &node.roles);
    let published = published_ranges(&args.config_dir, API_TIMEOUT);
    let range = args.pod_cidr.or(published.pods);
    let ipv6_ranges = args.ipv6.or(published.ipv6);
    if let (None, Some(client)) = (ipv6_ranges, args.publish_to.iter().find(|client| client.is_ipv6())) {
        let why = "the cluster has no IPv6 or does not answer; use sudo, or pass --ipv6";
        return Err(CliError::Usage(format!("cannot publish to {client}: {why}")));
    }
    let pods = range.unwrap_or_else(|| pod_range(status.as_ref()));
    let address = known.as_ref().map(|node| node.advertise_address);
    let peers = peers::list(&args.run_dir, known.as_ref().map(|node| node.node_name.as_str())).await;
    let firewall = Firewall::new(roles, pods, address)
        .with_ipv6(ipv6_ranges)
        .with_netd(status.is_some(), &peers)
        .publishing_to(&args.publish_to);
    if args.open_firewall {
        if known.is_some() && range.is_none() {
            return Err(CliError::Usage("cannot read the cluster's Pod range; use sudo, or pass --pod-cidr".into()));
        }
        firewall.open()?;
    }
    let worst = if args.installing { Grade::Warn } else { Grade::Fail };
    let at_most = |worst: Grade, line: Line| Line { grade: line.grade.min(worst), ..line };
    let is_worker = roles.contains(&Role::Worker);
    if is_worker {
        lines.extend(trials::containers(&args.data_dir));
    }
    lines.push(at_most(if is_worker { worst } else { Grade::Warn }, trials::disk(&args.data_dir)));
    if ipv6_ranges.is_some() {
        lines.push(at_most(worst, ipv6::check(&args.run_dir, address).await));
    }
    lines.extend(firewall.check().into_iter().map(|line| at_most(worst, line)));
    if !peers.is_empty() && !args.installing {
        lines.push(peers::check_paths(&args.run_dir).await);
    }
    if !args.skip_dns && known.as_ref().is_some_and(|node| node.roles.contains(&Role::Worker)) {
        lines.push(match &status {
            Some(status) => pod_dns::check(status, pods),
            None if rustix::process::geteuid().is_root() => pod_dns::untested("trellis-netd does not answer"),
            None => pod_dns::untested("that needs root"),
        });
    }
    let mut text = String::new();
    for line in &lines {
        let grade = match line.grade {
            Grade::Ok => "ok  ",
            Grade::Warn => "warn",
            Grade::Fail => "FAIL",
        };
        text.push_str(&format!("{grade}  {}\n", line.text));
    }
    if let Some(node) = known {
        text.push_str(&format!("ok    this machine is node {:?} of cluster {:?}\n", node.node_name, node.cluster_name));
    }
    output::print(&text)?;
    match lines.iter().filter(|l| l.grade == Grade::Fail).count() {
        0 => Ok(()),
        n => Err(CliError::Local(format!("this machine is not ready to be a node: {n} of the checks above failed"))),
    }
}

/// The model's message for bad syntax offers `auto`, which only the setting accepts.
fn parse_ranges(text: &str) -> Result<Ranges, String> {
    text.parse().map_err(|error| match error {
        RangeError::Syntax => "expected the ranges of Pods and of Services, such as fd42::/96,fd43::/112".to_owned(),
        other => other.to_string(),
    })
}

/// The range if the cluster does not answer. A node knows only its own part of a range that is not the default.
fn pod_range(status: Option<&StatusReply>) -> Ipv4Network {
    let own = status.and_then(|status| status.pod_cidr.parse::<Ipv4Network>().ok());
    own.filter(|own| !own.is_subnet_of(DEFAULT_POD_CIDR)).unwrap_or(DEFAULT_POD_CIDR)
}
