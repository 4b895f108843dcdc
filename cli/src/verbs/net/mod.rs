//! `net`: explains what NetworkPolicies allow, and how nodes reach each other.

mod answer;
mod can_reach;
mod connections;
mod diff;
mod endpoints;
pub(super) mod flows;
pub(super) mod observed;
pub(super) mod policies;
pub(super) mod probe;
mod render;
pub(super) mod restricted;
mod suggest;
#[cfg(test)]
mod tests;
mod tunnels;
mod virtual_ip;
mod world;

use std::net::IpAddr;

use ipnetwork::Ipv4Network;
pub(super) use trellis_diagnose::net::{graph, ports};

use self::connections::Connections;
use self::world::Objects;
use crate::error::CliError;
use crate::manifest::Source;
use crate::output;
use crate::session::Session;

type Graph = graph::Graph<IpAddr>;
type End = graph::End<IpAddr>;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis net can-reach web-1 db:5432                 # may the Pod web-1 connect to the Pod or Service db?
  trellis net can-reach deploy/web shop/svc/cart:http --probe
  trellis net connectivity                            # which workloads of the cluster may talk
  trellis net connectivity -R -f manifests/ -o svg    # the same from manifests alone
  trellis net diff -f policy.yaml                     # what applying it would open or close
  trellis net flows --denied -w                       # what policies drop, and why
  trellis net suggest -n shop > policies.yaml         # policies that allow only the observed flows
  trellis net tunnels";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Check whether a Pod may connect somewhere; exits 0 for yes and 1 for no
    CanReach(can_reach::Args),
    /// List the connections that policies allow, in the cluster or in manifests
    Connectivity(Connectivity),
    /// Show the connections that manifests would open or close; exits 1 if there are any
    Diff(diff::Args),
    /// List recent connections, and explain those that policies denied
    Flows(flows::Args),
    /// Write NetworkPolicies that allow only the observed connections
    Suggest(suggest::Args),
    /// Show each node's VXLAN or WireGuard device
    Tunnels,
}

/// The flags that `connectivity` and `diff` share.
#[derive(clap::Args, Debug)]
struct Inputs {
    #[command(flatten)]
    source: Source,
    /// The addresses assumed for Pods that do not exist yet
    #[arg(long, value_name = "CIDR", default_value = "10.244.0.0/16")]
    pod_cidr: Ipv4Network,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Connectivity {
    #[command(flatten)]
    inputs: Inputs,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    output: render::Format,
}

/// Runs the subcommand.
pub(crate) async fn run(session: Session, command: Command) -> Result<(), CliError> {
    match command {
        Command::CanReach(args) => can_reach::run(&session, &args).await,
        Command::Connectivity(args) => connectivity(&session, &args).await,
        Command::Diff(args) => diff::run(&session, &args).await,
        Command::Flows(args) => flows::run(&session, &args).await,
        Command::Suggest(args) => suggest::run(&session, &args).await,
        Command::Tunnels => tunnels::run(&session).await,
    }
}

async fn connectivity(session: &Session, args: &Connectivity) -> Result<(), CliError> {
    let Inputs { source, pod_cidr } = &args.inputs;
    let objects = match source.is_empty() {
        true => Objects::of_cluster(session).await?,
        false => Objects::of_manifests(&source.read("net connectivity")?, &session.namespace)?,
    };
    let world = objects.world(*pod_cidr)?;
    world.warnings.iter().for_each(|warning| eprintln!("Warning: {}", output::escaped(warning)));
    let mut connections = Connections::of(&world);
    connections.graph.narrow_to(session.namespace_given.then_some(&session.namespace));
    output::print(&render::graph(&connections, args.output))
}
