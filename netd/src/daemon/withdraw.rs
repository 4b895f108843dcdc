//! Taking the pod network out of the kernel again, when a machine leaves its cluster: the tables,
//! our rules and routes, the host sides of veth pairs, the gateway's address, the fast path. The daemon must
//! not run.
//!
//! Left as it is: `net.ipv4.ip_forward`, which others may have come to rely on.

use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;

use crate::engine;
use crate::kernel::KernelError;
use crate::kernel::rtnl::{LinkAddress, ROUTE_PROTOCOL, Rtnl};
use crate::kernel::{short, sysctl};
use crate::sources::gossip_port;
use crate::state::interfaces::is_own_link;
use crate::state::stack::Stack;
use crate::state::store::Store;
use crate::subsystems::{host, lost, masquerade, offline, policy, services, tunnel, virtual_ips};

/// What was taken out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Withdrawn {
    /// The tables for policy, masquerading, Services, the tunnel, virtual IPs, lost Pods and gossip.
    pub tables: usize,
    /// Routes.
    pub routes: usize,
    /// Interfaces.
    pub links: usize,
    /// Addresses.
    pub addresses: usize,
}

/// Removes all that netd makes in the calling thread's network namespace. Idempotent.
///
/// # Errors
/// What the kernel refused; what came before it is done.
pub fn withdraw(store: &Store) -> Result<Withdrawn, KernelError> {
    let mut done = Withdrawn::default();
    let mut rtnl = Rtnl::open()?;
    host::withdraw::<Ipv4Addr>(&mut rtnl)?;
    for route in rtnl.routes()?.into_iter().filter(|route| route.protocol == ROUTE_PROTOCOL) {
        rtnl.delete_route(&route)?;
        done.routes += 1;
    }
    done.routes += offline::withdraw(&mut rtnl)?;
    for link in rtnl.links()?.into_iter().filter(|link| is_own_link(&link.name)) {
        rtnl.delete_link(&link.name)?;
        done.links += 1;
    }
    // A file that cannot be read, or is of a newer release, names no address: the gateway's stays then.
    let ipam = store.load_ipam().ok().flatten();
    if sysctl::has_ipv6() {
        engine::withdraw_ipv6(&mut rtnl, ipam.as_ref().and_then(Stack::of).map(Stack::gateway))?;
    }
    let gateway = ipam.map(|ipam| Ipv4Network::from(ipam.gateway()));
    if let Some(LinkAddress { index, network }) = rtnl.addresses()?.into_iter().find(|a| Some(a.network) == gateway) {
        rtnl.delete_address(index, network)?;
        done.addresses += 1;
    }
    // Pods' interfaces are gone with theirs.
    for link in rtnl.links()? {
        short::detach(&link.name)?;
    }
    for open in [
        policy::open_table,
        masquerade::open_table,
        services::open_table,
        tunnel::open_table,
        lost::open_twin,
        virtual_ips::open_table,
        gossip_port::open_table,
    ] {
        let mut table = open()?;
        if table.exists()? {
            table.delete()?;
            done.tables += 1;
        }
    }
    Ok(done)
}
