//! Keeps the address of a one-node cluster usable on its own machine while no interface has it.
//!
//! The API, the agent, host-network Pods and kubeconfigs are all reached at that address, so one route serves them all:
//!
//! ```text
//! local 192.168.1.20 dev lo table local proto 84 metric 4294967295
//! table arp trellis-offline { flags owner; output: arp saddr ip 192.168.1.20 drop }
//! ```
//! The table keeps the kernel from answering ARP for the address, which DHCP may have given to another machine. It ends
//! with the process, so it cannot outlast netd and silence a machine whose address is back.
//!
//! A node of a larger cluster gets neither. It would boot, find the others silent, and start their Pods a second time.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;
use trellis_proto::address::OFFLINE_ROUTE_MTU;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::thread::tick;

use crate::kernel::KernelError;
use crate::kernel::events::{AsyncEvents, Source};
use crate::kernel::rtnl::{ROUTE_PROTOCOL, Rtnl};
use crate::kernel::table::{Chain, Expr, Family, Hook, Table, Verdict};
use crate::state::interfaces::LOOPBACK_INDEX;

/// `NF_ARP_OUT`
const OUTPUT: Hook = Hook { number: 1, priority: 0, nat: false };
/// The interval of retries, and of checks for a change of the members, which raises no event.
const PERIOD: Duration = Duration::from_secs(3);

/// The route and the table, for as long as it exists.
struct StandIn {
    address: Ipv4Addr,
    rtnl: Rtnl,
    _table: Table,
}

impl StandIn {
    /// Makes only the table, which must precede the route.
    fn open(address: Ipv4Addr) -> Result<Self, KernelError> {
        let rules = vec![vec![Expr::ArpSenderIs(address), Expr::Verdict(Verdict::Drop)]];
        let mut table = Table::open(Family::Arp, "trellis-offline")?;
        table.create_owned(vec![Chain { name: "output".into(), hook: Some(OUTPUT), rules }])?;
        tracing::warn!(%address, "no interface has this node's address; serving it on this machine only");
        Ok(Self { address, rtnl: Rtnl::open()?, _table: table })
    }

    /// Raises no kernel event if the route is there.
    fn set_route(&mut self) -> Result<(), KernelError> {
        self.rtnl.set_local_route(self.address, LOOPBACK_INDEX, OFFLINE_ROUTE_MTU)
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        match self.rtnl.delete_local_route(self.address) {
            Ok(()) => tracing::info!(address = %self.address, "removed the local route to this node's address"),
            Err(error) => tracing::error!(%error, "cannot remove the local route to this node's address"),
        }
    }
}

/// Runs apart from the engine, which does nothing until it knows the cluster. Dropping it removes the route.
pub(crate) async fn run(
    address: Ipv4Addr,
    config_dir: &Path,
    mut has_other_nodes: watch::Receiver<bool>,
) -> Infallible {
    if let Err(error) = Rtnl::open().and_then(|mut rtnl| withdraw(&mut rtnl)) {
        tracing::error!(%error, "cannot remove the local routes of an earlier run");
    }
    loop {
        let is_alone = !*has_other_nodes.borrow_and_update();
        tokio::select! {
            Err(error) = follow(address, config_dir), if is_alone => {
                tracing::error!(%error, "cannot keep this node's address usable while it is offline; trying again");
                tick(PERIOD).await;
            }
            Ok(()) = has_other_nodes.changed() => {}
            // The engine has ended, and netd is about to.
            else => return std::future::pending().await,
        }
    }
}

async fn follow(address: Ipv4Addr, config_dir: &Path) -> Result<Infallible, KernelError> {
    let mut events = AsyncEvents::open(Source::Route)?;
    let mut rtnl = Rtnl::open()?;
    let mut stand_in: Option<StandIn> = None;
    loop {
        let is_assigned = rtnl.addresses()?.iter().any(|found| found.network.ip() == address);
        if is_assigned || !is_only_member(config_dir) {
            stand_in.take();
        } else {
            let current = stand_in.take().map_or_else(|| StandIn::open(address), Ok)?;
            stand_in.insert(current).set_route()?;
        }
        tokio::select! {
            changed = events.changed() => changed?,
            () = tick(PERIOD) => {}
        }
    }
}

fn is_only_member(config_dir: &Path) -> bool {
    let Ok(node) = NodeConfig::load(config_dir) else { return false };
    matches!(node.members.as_slice(), [member] if member.name == node.node_name)
}

/// Removes the routes that a crash has left, and returns their number.
pub(crate) fn withdraw(rtnl: &mut Rtnl) -> Result<usize, KernelError> {
    let mut routes = rtnl.local_routes()?;
    routes.retain(|route| route.protocol == ROUTE_PROTOCOL);
    for route in &routes {
        rtnl.delete_local_route(route.destination.ip())?;
    }
    Ok(routes.len())
}
