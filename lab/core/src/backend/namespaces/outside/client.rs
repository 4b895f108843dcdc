//! A client on the lab's network that is not a node: a network namespace with a port at the switch.
//!
//! It has no Service rules and no route to Pods. Its port disappears with the namespace's last user.

use std::{
    fs::File,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use nix::sched::{CloneFlags, setns, unshare};

use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    base::{
        http::{self, Response},
        netlink, netns,
        topology::{Topology, networks::refuse_sites},
        wait,
    },
    faults::underlay::{MAX_CLIENTS, configure_machine},
};

/// The kernel removes the port of a client that has just exited a moment later.
const FREE_PORT_TIMEOUT: Duration = Duration::from_secs(5);

/// See the module.
#[derive(Clone, Debug)]
pub struct OutsideClient {
    namespace: Arc<File>,
    underlay_pid: i32,
    address: Ipv4Addr,
}

impl OutsideClient {
    /// Plugs a new client in. During a partition it is on the side with the most members.
    pub fn connect(lab: &Namespaces) -> Result<Self> {
        let (topology, underlay) = (lab.topology(), lab.underlay()?);
        topology.routing.require_one_link("an outside client")?;
        refuse_sites(topology, "an outside client")?;
        let namespace = Arc::new(netns::inside(underlay.pid(), || {
            unshare(CloneFlags::CLONE_NEWNET).map_err(Error::errno("create a network namespace"))?;
            File::open("/proc/thread-self/ns/net").map_err(Error::io("open the client's network namespace"))
        })?);
        let addresses = addresses(topology);
        let address = wait::until("an address for an outside client", FREE_PORT_TIMEOUT, || {
            let plugged = underlay.plug_client(Arc::clone(&namespace), addresses.clone()).transpose();
            plugged.ok_or_else(|| format!("the lab has its limit of {} outside clients", addresses.len()))
        })??;
        let client = Self { namespace, underlay_pid: underlay.pid(), address };
        let (inside, prefix) = (client.clone(), topology.subnet.prefix());
        let ipv6 = topology.ipv6_address(address);
        netns::inside_async(underlay.pid(), move || async move {
            inside.enter()?;
            configure_machine(&netlink::connect()?, address, prefix, ipv6).await
        })?;
        // Last, so that the switch finds the port's carrier up and forwards at once.
        underlay.move_clients(lab.main_side()?)?;
        Ok(client)
    }

    /// Its address in the nodes' subnet.
    #[must_use]
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Moves the calling thread into the client's network namespace.
    pub fn enter(&self) -> Result<()> {
        setns(&*self.namespace, CloneFlags::CLONE_NEWNET).map_err(Error::errno("enter the client's network namespace"))
    }

    /// GETs `/` on a new connection.
    pub fn get(&self, server: SocketAddr, limit: Duration) -> Result<Response> {
        let client = self.clone();
        netns::inside(self.underlay_pid, move || {
            client.enter()?;
            http::get(server, "/", limit)
        })
    }
}

/// The lowest that no node has, except the first of those, which is the egress gateway's.
fn addresses(topology: &Topology) -> Vec<Ipv4Addr> {
    let hosts = topology.subnet.iter().skip(1).filter(|address| *address != topology.subnet.broadcast());
    let free = hosts.filter(|address| topology.nodes.iter().all(|node| node.address != *address));
    free.skip(1).take(MAX_CLIENTS).collect()
}
