//! `cluster init`: the CA, the first member's certificates, and the administrator's context.
//!
//! node.json is written last: the daemons wait for it, so that they never see a half-made folder.

use std::time::Duration;

use ipnetwork::IpNetwork;
use serde_json::json;
use trellis_model::dual_stack::Ranges;
use trellis_proto::identity::Identity;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::pki::{self, CertificateAuthority, Key, base64};

use super::preflight::{Networks, Preflight};
use super::ranges::{self, Cidrs};
use super::{Machine, Place, member_at, ports_free, roles, start, write};
use crate::duration;
use crate::error::CliError;
use crate::global::Global;
use crate::machine::{owners, subnet};
use crate::output;
use crate::verbs::cluster::ipv6::warn_about_exposure;

/// Arguments of `cluster init`.
#[derive(clap::Args, Debug, Clone)]
pub(crate) struct Args {
    /// Name of the cluster
    #[arg(long, default_value = "trellis")]
    name: String,
    #[command(flatten)]
    machine: Machine,
    #[command(flatten)]
    preflight: Preflight,
    /// CIDR range of Pod IPs; for dual stack IPV4,IPV6, where Pods use the first /96 of the IPv6 range
    #[arg(long, default_value = "10.244.0.0/16")]
    pod_cidr: Cidrs,
    /// Prefix length of each node's IPv4 Pod CIDR
    #[arg(long, default_value = "24")]
    node_prefix: u8,
    /// CIDR range of Service cluster IPs; for dual stack IPV4,IPV6
    #[arg(long, default_value = "10.96.0.0/16")]
    service_cidr: Cidrs,
    /// Certificate lifetime (at least a week for administrators); renewal starts after two thirds of it
    #[arg(long, value_parser = duration::seconds, default_value = "365d", value_name = "DURATION")]
    certificate_lifetime: u64,
    /// Role of this machine (repeatable) [default: both]
    #[arg(long, value_parser = ["control-plane", "worker"])]
    role: Vec<String>,
    #[command(flatten)]
    place: Place,
}

#[cfg(test)]
impl Args {
    pub(crate) fn set_name(&mut self, name: &str) {
        name.clone_into(&mut self.name);
    }
}

/// A handshake or two must fit into the shortest; the CA ends after the longest.
const LIFETIME_SECONDS: std::ops::RangeInclusive<u64> = 10..=10 * 365 * 86_400;
const MAX_NODE_PREFIX: u8 = 30;

/// Makes the cluster, once.
pub(crate) fn run(global: &Global, args: &Args) -> Result<(), CliError> {
    let m = &args.machine;
    let node = m.node_name()?;
    if let Some(c) = m.existing()? {
        if c.cluster_name == args.name && c.node_name == node {
            // A run that was interrupted after writing it may have left these undone.
            owners::settle(&m.config_dir)?;
            start(m)?;
            eprintln!("This machine is already node {node:?} of cluster {:?}; nothing was changed.", args.name);
            return args.preflight.check_firewall(&m.config_dir, None);
        }
        return Err(CliError::Local(format!(
            "{} says that this machine is node {:?} of cluster {:?}; run `trellis node reset` before creating another cluster",
            NodeConfig::path(&m.config_dir).display(),
            c.node_name,
            c.cluster_name
        )));
    }
    check(args)?;
    let ipv6 = ranges::ipv6(args.pod_cidr, args.service_cidr)?;
    let worker = args.role.is_empty() || args.role.iter().any(|r| r == "worker");
    let ip = m.address(&[])?;
    m.warn_if_address_is_unassigned();
    check_subnet(args, subnet::of(ip))?;
    if let Some(ipv6) = ipv6 {
        ranges::check_ipv6_subnets(ipv6)?;
    }
    let mut config = m.config(&args.name, &node, ip, roles(true, worker))?;
    config.members.push(member_at(1, &node, ip));
    ports_free(&m.config_dir, &config.roles)?;
    args.preflight.check_machine(&m.config_dir, &config.roles)?;
    let ca = CertificateAuthority::create(&args.name).map_err(CliError::local)?;
    secrets(args, &ca, &node, worker, ipv6)?;
    let lifetime = pki::lifetime_of(&Identity::admin(), Duration::from_secs(args.certificate_lifetime));
    let admin = ca.issue_for(&Identity::admin(), lifetime).map_err(CliError::local)?;
    let (name, path) = args.place.keep(global, &config, ca.certificate_pem(), admin)?;
    config.store(&m.config_dir).map_err(CliError::local)?;
    owners::settle(&m.config_dir)?;
    output::print(&format!("cluster {:?} initialised on node {node:?}\n", args.name))?;
    if let Some(ipv6) = ipv6 {
        eprintln!("For IPv6, Pods use {}, and Services {}.", ipv6.pods(), ipv6.services());
        warn_about_exposure();
    }
    let firewall = args.preflight.check_firewall(&m.config_dir, Some(Networks { pods: args.pod_cidr.ipv4, ipv6 }));
    let daemons = if worker {
        "trellis-netd, trellis-control-plane and trellis-node-agent"
    } else {
        "trellis-netd and trellis-control-plane"
    };
    // The context is that of whom sudo made of the caller.
    let sudo = if std::env::var_os("SUDO_USER").is_some() { "sudo " } else { "" };
    eprintln!(
        "Context {name:?} was written to {} and is now current.\n{}\n  \
         {sudo}trellis cluster token create      # to join another machine\n  \
         {sudo}trellis get nodes",
        path.display(),
        if start(m)? { format!("{daemons} are starting. Next:") } else { format!("Start {daemons} here, then:") }
    );
    firewall
}

fn check(args: &Args) -> Result<(), CliError> {
    if !args.role.is_empty() && !args.role.iter().any(|r| r == "control-plane") {
        return Err(CliError::Usage(
            "the first machine must run the control plane: --role must include control-plane".into(),
        ));
    }
    let why = trellis_model::names::check_dns1123_label(&args.name).into_iter().next();
    if let Some(why) = why {
        return Err(CliError::Usage(format!("--name {:?}: {why}", args.name)));
    }
    let lifetime = args.certificate_lifetime;
    if !LIFETIME_SECONDS.contains(&lifetime) {
        return Err(CliError::Usage(format!(
            "--certificate-lifetime: {lifetime} s is not between {} s and ten years, the lifetime of the CA",
            LIFETIME_SECONDS.start()
        )));
    }
    let (pods, services) = (args.pod_cidr.ipv4, args.service_cidr.ipv4);
    if args.node_prefix < pods.prefix() || args.node_prefix > MAX_NODE_PREFIX {
        return Err(CliError::Usage(format!(
            "--node-prefix={}: must be between {} (the Pod CIDR's) and {MAX_NODE_PREFIX}",
            args.node_prefix,
            pods.prefix()
        )));
    }
    if pods.overlaps(services) {
        return Err(CliError::Usage(format!("--pod-cidr {pods} and --service-cidr {services} overlap")));
    }
    Ok(())
}

fn overlap(one: IpNetwork, other: IpNetwork) -> bool {
    one.contains(other.network()) || other.contains(one.network())
}

fn check_subnet(args: &Args, subnet: IpNetwork) -> Result<(), CliError> {
    for (flag, range) in [("--pod-cidr", args.pod_cidr.ipv4), ("--service-cidr", args.service_cidr.ipv4)] {
        if overlap(subnet, range.into()) {
            return Err(CliError::Usage(format!(
                "this machine's subnet {subnet} overlaps {flag} {range}; choose a range that your network does not use"
            )));
        }
    }
    Ok(())
}

fn secrets(
    args: &Args,
    ca: &CertificateAuthority,
    node: &str,
    worker: bool,
    ipv6: Option<Ranges>,
) -> Result<(), CliError> {
    let dir = &args.machine.config_dir;
    let kek = Key::generate();
    write(dir, "pki/ca.crt", ca.certificate_pem().as_bytes())?;
    let lifetime = Duration::from_secs(args.certificate_lifetime);
    // The units go by these files: without a certificate the agent does not start.
    let agent = worker.then(|| ("agent", Identity::Agent(node.to_owned())));
    let others = [("member", Identity::Member(node.to_owned())), ("netd", Identity::Netd(node.to_owned()))];
    for (name, identity) in others.into_iter().chain(agent) {
        let made = ca.issue_for(&identity, lifetime).map_err(CliError::local)?;
        write(dir, &format!("pki/{name}.key"), made.key_pem.as_bytes())?;
        write(dir, &format!("pki/{name}.crt"), made.pem.as_bytes())?;
    }
    super::set_encryption_key_aside(dir)?;
    write(dir, "keys/kek", kek.to_hex().as_bytes())?;
    write(dir, "keys/gossip", Key::generate().to_hex().as_bytes())?;
    let mut bootstrap = json!({
        "version": 1,
        "cluster_name": args.name,
        "pod_cidr": args.pod_cidr.ipv4.to_string(),
        "node_prefix": args.node_prefix,
        "service_cidr": args.service_cidr.ipv4.to_string(),
        "certificate_lifetime_seconds": args.certificate_lifetime,
        "ca_key_sealed": base64(&ca.seal_key(&kek)),
    });
    if let Some(ipv6) = ipv6 {
        bootstrap["ipv6"] = ipv6.to_string().into();
    }
    write(dir, "bootstrap.json", format!("{bootstrap:#}\n").as_bytes())
}
