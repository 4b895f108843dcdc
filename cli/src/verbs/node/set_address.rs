//! `node set-address`: tells this machine its own new address, and where the members are now.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use trellis_proto::address;
use trellis_proto::node_config::NodeConfig;

use super::cluster::TEST_NET;
use crate::error::CliError;
use crate::output;

/// Arguments of `node set-address`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// This machine's address [default: the current one if the machine still has it, else the source address of the route to the members]
    #[arg(value_name = "IP", value_parser = parse_ip)]
    address: Option<Ipv4Addr>,
    /// New address of a control-plane member; one that is running is enough (repeatable)
    #[arg(long = "member", value_name = "NAME=IP", value_delimiter = ',', value_parser = parse_member)]
    members: Vec<MemberIp>,
    /// Directory of the node configuration
    #[arg(long, default_value = "/etc/trellis", env = "TRELLIS_CONFIG_DIR", value_name = "DIR")]
    config_dir: PathBuf,
}

#[derive(Clone, Debug)]
struct MemberIp {
    name: String,
    ip: Ipv4Addr,
}

#[derive(Debug, thiserror::Error)]
enum Invalid {
    #[error("expected NAME=IP")]
    Member,
    #[error("expected an IPv4 address")]
    Syntax,
    #[error("other machines cannot reach this address")]
    Unreachable,
    #[error("there is no member {name:?}; this machine knows {known}")]
    UnknownMember { name: String, known: String },
    #[error("this machine was given two addresses, {0} and {1}")]
    Conflict(Ipv4Addr, Ipv4Addr),
    #[error("no interface of this machine has the address {0}; configure the network first")]
    NotAssigned(IpAddr),
    #[error("this machine no longer has the address {0}, and has no route to the members; name its new address")]
    NoRoute(IpAddr),
}

fn parse_ip(text: &str) -> Result<Ipv4Addr, Invalid> {
    let ip: Ipv4Addr = text.parse().map_err(|_| Invalid::Syntax)?;
    if ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip.is_broadcast() {
        return Err(Invalid::Unreachable);
    }
    Ok(ip)
}

fn parse_member(text: &str) -> Result<MemberIp, Invalid> {
    let (name, ip) = text.split_once('=').ok_or(Invalid::Member)?;
    Ok(MemberIp { name: name.to_owned(), ip: parse_ip(ip)? })
}

fn edit(config: &mut NodeConfig, args: &Args) -> Result<(), Invalid> {
    let mut own = args.address;
    for MemberIp { name, ip } in &args.members {
        let Some(member) = config.members.iter_mut().find(|member| member.name == *name) else {
            let known: Vec<_> = config.members.iter().map(|member| member.name.as_str()).collect();
            return Err(Invalid::UnknownMember { name: name.clone(), known: known.join(", ") });
        };
        address::set_member(member, (*ip).into());
        if *name == config.node_name
            && let Some(other) = own.replace(*ip).filter(|other| other != ip)
        {
            return Err(Invalid::Conflict(other, *ip));
        }
    }
    let current = config.advertise_address;
    let ip = match own.map(IpAddr::from) {
        Some(ip) if address::is_assigned(ip) => ip,
        Some(ip) => return Err(Invalid::NotAssigned(ip)),
        None if address::is_assigned(current) => return Ok(()),
        None => detect(config, &args.members).ok_or(Invalid::NoRoute(current))?,
    };
    address::set_own(config, ip);
    Ok(())
}

/// The addresses that were just given come first: the others may be those of the former network.
fn detect(config: &NodeConfig, given: &[MemberIp]) -> Option<IpAddr> {
    let given = given.iter().map(|member| format!("{}:{}", member.ip, trellis_proto::ports::API));
    let others = config.members.iter().filter(|member| member.name != config.node_name);
    let remembered = others.map(|member| member.api_address.clone());
    given.chain(remembered).chain([TEST_NET.to_owned()]).find_map(address::source_for)
}

/// Changes `node.json`, which the daemons follow.
pub(crate) fn run(args: &Args) -> Result<(), CliError> {
    let old = NodeConfig::load(&args.config_dir).map_err(|error| match error.is_missing() {
        true => CliError::Local(format!("{error}: run this on a machine that has joined a cluster")),
        false => CliError::local(error),
    })?;
    let mut new = old.clone();
    edit(&mut new, args).map_err(|error| CliError::Local(format!("{error}; nothing was changed")))?;
    if new != old {
        new.store(&args.config_dir).map_err(CliError::local)?;
    }
    let was = if address::differs(&old, &new) { format!("was {}", old.advertise_address) } else { "unchanged".into() };
    let mut text = format!("Node {}: {} ({was})\n", new.node_name, new.advertise_address);
    for member in new.members.iter().filter(|member| !old.members.contains(member)) {
        text += &format!("Member {}: {}\n", member.name, member.api_address);
    }
    if new != old {
        text += "The daemons follow within seconds, and Pods keep running.\n";
    }
    output::print(&text)
}
