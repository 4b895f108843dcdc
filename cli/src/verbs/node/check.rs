//! `node check`: can this machine carry a node?

use std::net::Ipv4Addr;
use std::path::PathBuf;

use ipnetwork::Ipv4Network;
use trellis_proto::netd::StatusReply;
use trellis_proto::node_config::{NodeConfig, Role};

use crate::error::CliError;
use crate::machine::facts::{Facts, Grade, Line, judge};
use crate::machine::ufw::Ufw;
use crate::machine::{pod_dns, ports};
use crate::output;

/// That of `cluster init`.
const DEFAULT_POD_CIDR: Ipv4Network = match Ipv4Network::new_checked(Ipv4Addr::new(10, 244, 0, 0), 16) {
    Some(network) => network,
    None => panic!("invalid prefix length"),
};

/// Arguments of `node check`.
#[derive(clap::Args, Debug)]
pub struct Args {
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
}

/// Prints a line for each thing looked at; fails when a node cannot run here.
pub async fn run(args: &Args) -> Result<(), CliError> {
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
    let pods = pod_range(status.as_ref());
    lines.extend(firewall(known.as_ref().map_or(&roles, |node| &node.roles), pods));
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

/// The range to name in firewall rules. A node knows only its own part of a range that is not the default.
fn pod_range(status: Option<&StatusReply>) -> Ipv4Network {
    let own = status.and_then(|status| status.pod_cidr.parse::<Ipv4Network>().ok());
    own.filter(|own| !own.is_subnet_of(DEFAULT_POD_CIDR)).unwrap_or(DEFAULT_POD_CIDR)
}

/// Only warnings, because rules in ufw's other files may allow the traffic.
fn firewall(roles: &[Role], pods: Ipv4Network) -> Vec<Line> {
    let Some(ufw) = Ufw::of_this_machine() else { return Vec::new() };
    let missing = ufw.missing(&ports::needed(roles), pods);
    if missing.is_empty() {
        return vec![Line { grade: Grade::Ok, text: "ufw allows the node's ports, Pod traffic and DNS".to_owned() }];
    }
    let texts = missing.into_iter().map(|rule| format!("ufw has no rule for {}: run `{}`", rule.traffic, rule.command));
    texts.map(|text| Line { grade: Grade::Warn, text }).collect()
}
