//! Keeps the tunnel device, its peers and its packet filter in the kernel, and says what to publish.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ipnetwork::{IpNetwork, Ipv4Network};
use nix::errno::Errno;
use tokio::sync::watch;
use trellis_model::tunnel::{Device, Mode, NodeTunnel};

use super::guard::{self, Local};
use super::key::PrivateKey;
use super::{OnLink, Peer, Plan};
use crate::kernel::family::Mapping;
use crate::kernel::rtnl::Rtnl;
use crate::kernel::table::Table;
use crate::kernel::wireguard::{self, Key, WireGuard};
use crate::kernel::{KernelError, sysctl, vxlan};
use crate::state::cluster::Hop;
use crate::state::inputs::Inputs;
use crate::state::interfaces::Host;
use crate::state::store::{Store, StoreError};
use crate::subsystems::{Change, Subsystem};

/// The delay after the kernel lacked a feature. Each try makes it search for modules.
const BACKOFF: Duration = Duration::from_secs(30);
/// The longest error text that is published.
const MAX_ERROR_CHARS: usize = 200;

#[derive(Debug, thiserror::Error)]
enum SetupError {
    #[error("the kernel does not support {0}")]
    Unsupported(Device),
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error("cannot load or save the WireGuard key: {0}")]
    Key(#[from] StoreError),
}

/// A device that is ready for traffic.
#[derive(Clone, Copy, Debug)]
struct Ready {
    device: Device,
    index: u32,
    gateway: Ipv4Addr,
    public_key: Option<Key>,
}

/// The state of this subsystem.
pub(crate) struct Tunnel {
    dirty: bool,
    table: Table,
    private_key: PrivateKey,
    on_link: OnLink,
    /// The kernel has a WireGuard device, which may be newer than the saved mode.
    found_wireguard: bool,
    /// The last pass's plan; `None` before the first.
    plan: Option<Plan>,
    gateway: Option<Ipv4Addr>,
    /// On a dual-stack node.
    ipv6: Option<Mapping<Ipv6Addr>>,
    ready: Option<Ready>,
    error: Option<String>,
    retry_at: Option<Instant>,
    unpublished: watch::Sender<Option<NodeTunnel>>,
}

impl Subsystem for Tunnel {
    fn on_change(&mut self, change: Change) {
        self.dirty |= matches!(change, Change::Nodes | Change::Namespaces | Change::LocalPods);
    }

    fn commits(&self) -> u32 {
        self.table.commits()
    }
}

impl Tunnel {
    pub(crate) fn open(store: Store) -> Result<Self, KernelError> {
        Ok(Self {
            dirty: true,
            table: guard::open_table()?,
            private_key: PrivateKey::new(store),
            on_link: OnLink::default(),
            found_wireguard: false,
            plan: None,
            gateway: None,
            ipv6: None,
            ready: None,
            error: None,
            retry_at: None,
            unpublished: watch::Sender::new(None),
        })
    }

    /// The value that the Node's annotation should have, for as long as it has another.
    pub(crate) fn watch_unpublished(&self) -> watch::Receiver<Option<NodeTunnel>> {
        self.unpublished.subscribe()
    }

    /// How to reach the Pods of the node at `address`; `None` if there is no permitted way.
    pub(crate) fn hop(&self, address: Ipv4Addr) -> Option<Hop> {
        let plan = self.plan.as_ref()?;
        if self.is_direct(address) {
            return Some(Hop::Node(address));
        }
        let Ready { device, index, gateway, .. } = self.ready.filter(|_| plan.endpoints.contains_key(&address))?;
        Some(Hop::Tunnel { index, via: (device == Device::Vxlan).then_some(address), source: gateway })
    }

    /// Whether packets with Pod addresses may travel to that node as they are.
    pub(crate) fn is_direct(&self, address: Ipv4Addr) -> bool {
        self.plan.as_ref().is_some_and(|plan| match plan.device {
            Some(Device::Wireguard) => false,
            // Without a working device, on-link nodes send directly too.
            Some(Device::Vxlan) if self.ready.is_some() => plan.direct.contains(&address),
            _ => self.on_link.contains(address),
        })
    }

    /// The device that is ready for traffic, and its index.
    pub(crate) fn device(&self) -> Option<(Device, u32)> {
        self.ready.map(|ready| (ready.device, ready.index))
    }

    /// The last pass's plan; `None` before the first.
    pub(crate) fn plan(&self) -> Option<&Plan> {
        self.plan.as_ref()
    }

    /// See [`Plan::confined`].
    pub(crate) fn confined(&self) -> &[Ipv4Network] {
        self.plan.as_ref().map_or(&[], |plan| &plan.confined)
    }

    fn desired(&self, inputs: &Inputs<'_>) -> Plan {
        let cluster = inputs.cluster;
        let others = cluster.nodes.iter().filter(|(name, _)| **name != inputs.config.node_name);
        let peers: Vec<Peer<'_>> = others
            .filter_map(|(name, node)| {
                Some(Peer { address: node.address?, pod_cidrs: &node.pod_cidrs, tunnel: cluster.tunnel_of(name) })
            })
            .collect();
        let mode = if self.found_wireguard && !inputs.synced { Mode::Wireguard } else { cluster.mode() };
        Plan::new(mode, &peers, &self.on_link).with_pod_network(cluster.pod_network(), inputs.config.advertise)
    }

    /// Whether the plan changed since the last pass. Does not ask the kernel.
    pub(crate) fn needs_sync(&mut self, inputs: &Inputs<'_>) -> bool {
        if self.dirty {
            let gateway = inputs.ipam.map(|ipam| ipam.gateway());
            self.dirty = self.gateway != gateway || self.plan.as_ref() != Some(&self.desired(inputs));
            self.publish(inputs);
        }
        self.dirty
    }

    /// Lowers `host.mtu` by the tunnel's overhead. A device that cannot be set up is published as an error, and
    /// leaves the nodes behind it without routes.
    pub(crate) fn sync(
        &mut self,
        inputs: &Inputs<'_>,
        host: &mut Host,
        rtnl: &mut Rtnl,
        resync: bool,
    ) -> Result<(), KernelError> {
        if resync || self.needs_sync(inputs) {
            self.on_link = OnLink::new(host.underlay, &rtnl.routes()?);
            self.found_wireguard = host.links.iter().any(|link| link.name == Device::Wireguard.interface());
            let plan = self.desired(inputs);
            if self.plan.as_ref().is_none_or(|old| old.device != plan.device) {
                (self.ready, self.error, self.retry_at) = (None, None, None);
            }
            self.gateway = inputs.ipam.map(|ipam| ipam.gateway());
            self.ipv6 = inputs.stack().map(|stack| stack.mapping);
            let removed = self.remove_unused(&plan, host, rtnl);
            let underlay = host.underlay.and_then(|(index, _)| host.links.iter().find(|link| link.index == index));
            if let (Some(device), Some(gateway), Some(underlay)) = (plan.device, self.gateway, underlay) {
                let addresses = host.addresses.iter().map(|address| address.network.ip());
                let addresses = addresses.filter(|address| !address.is_loopback() && *address != gateway).collect();
                let routed: BTreeSet<u32> =
                    plan.peers.iter().filter_map(|peer| self.on_link.interface_to(*peer)).collect();
                let uplinks =
                    host.links.iter().filter(|link| link.index == underlay.index || routed.contains(&link.index));
                let uplinks = uplinks.map(|link| link.name.clone()).collect();
                let local = Local {
                    address: inputs.config.advertise,
                    gateway,
                    underlay: underlay.name.clone(),
                    uplinks,
                    addresses,
                };
                self.try_set_up(device, &local, &plan, host, rtnl);
            }
            self.plan = Some(plan);
            self.dirty = false;
            self.publish(inputs);
            removed?;
        }
        host.mtu = host.mtu.saturating_sub(self.ready.map_or(0, |ready| ready.device.overhead()));
        Ok(())
    }

    fn remove_unused(&mut self, plan: &Plan, host: &Host, rtnl: &mut Rtnl) -> Result<(), KernelError> {
        for device in Device::ALL.into_iter().filter(|device| plan.device != Some(*device)) {
            if host.links.iter().any(|link| link.name == device.interface()) {
                tracing::info!(%device, "removing the tunnel device");
                rtnl.delete_link(device.interface())?;
            }
        }
        if plan.device.is_none() && self.table.exists()? {
            self.table.delete()?;
        }
        Ok(())
    }

    fn try_set_up(&mut self, device: Device, local: &Local, plan: &Plan, host: &Host, rtnl: &mut Rtnl) {
        if self.retry_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        match self.set_up(device, local, plan, host, rtnl) {
            Ok(ready) => (self.ready, self.error, self.retry_at) = (Some(ready), None, None),
            Err(error) => {
                self.retry_at = matches!(error, SetupError::Unsupported(_)).then(|| Instant::now() + BACKOFF);
                let error: String = error.to_string().chars().take(MAX_ERROR_CHARS).collect();
                if self.error.as_ref() != Some(&error) {
                    tracing::error!(error, %device, "cannot set up the tunnel; Pods behind it are unreachable");
                }
                (self.ready, self.error) = (None, Some(error));
            }
        }
    }

    fn set_up(
        &mut self,
        device: Device,
        local: &Local,
        plan: &Plan,
        host: &Host,
        rtnl: &mut Rtnl,
    ) -> Result<Ready, SetupError> {
        let name = device.interface();
        let mut link = host.links.iter().find(|link| link.name == name).cloned();
        // The MAC address follows from the node's address, so a mismatch means that the node was renumbered.
        if link.take_if(|link| device == Device::Vxlan && link.mac != Some(vxlan::mac_of(local.address))).is_some() {
            rtnl.delete_link(name)?;
        }
        guard::sync(&mut self.table, device, local, plan)?;
        let link = match link {
            Some(link) => link,
            None => {
                create(device, local.address, rtnl)?;
                rtnl.link(name)?.ok_or_else(|| KernelError::NoInterface { verb: "create", name: name.into() })?
            }
        };
        let index = link.index;

        // Masquerading uses the device's address, which the other nodes route through the tunnel.
        let address = Ipv4Network::from(local.gateway);
        let present: Vec<_> = host.addresses.iter().filter(|a| a.index == index).map(|a| a.network).collect();
        for stale in present.iter().filter(|network| **network != address) {
            rtnl.delete_address(index, *stale)?;
        }
        if !present.contains(&address) {
            rtnl.add_address(index, address)?;
        }
        let mtu = host.mtu.saturating_sub(device.overhead());
        if !link.up || link.mtu != mtu {
            // Loose: a node may send through the tunnel to one that replies directly.
            sysctl::set(&format!("ipv4/conf/{name}/rp_filter"), "2")?;
            sysctl::set(&format!("ipv4/conf/{name}/forwarding"), "1")?;
            if self.ipv6.is_none() {
                sysctl::disable_ipv6(name)?;
            }
            rtnl.set_link(index, true, Some(mtu), None)?;
        }

        let public_key = match device {
            Device::Vxlan => {
                rtnl.set_vxlan_peers(index, &plan.endpoints.keys().copied().collect())?;
                None
            }
            Device::Wireguard => {
                let key = self.private_key.get()?;
                Some(WireGuard::open()?.configure(index, &key, device.port(), &wireguard_peers(plan, self.ipv6))?)
            }
        };
        Ok(Ready { device, index, gateway: local.gateway, public_key })
    }

    fn publish(&self, inputs: &Inputs<'_>) {
        let (Some(plan), name) = (&self.plan, &inputs.config.node_name) else { return };
        let own = NodeTunnel {
            device: self.ready.map(|ready| ready.device),
            required: plan.required,
            public_key: self.ready.and_then(|ready| ready.public_key).map(|key| BASE64_STANDARD.encode(key)),
            error: self.error.clone(),
        };
        let differs = inputs.cluster.nodes.contains_key(name) && inputs.cluster.tunnel_of(name) != Some(&own);
        let pending = (inputs.synced && differs).then_some(own);
        self.unpublished.send_if_modified(|old| std::mem::replace(old, pending.clone()) != pending);
    }
}

fn create(device: Device, address: Ipv4Addr, rtnl: &mut Rtnl) -> Result<(), SetupError> {
    tracing::info!(%device, "creating the tunnel device");
    let created = match device {
        Device::Vxlan => rtnl.add_vxlan(device.interface(), address, device.port()),
        Device::Wireguard => rtnl.add_wireguard(device.interface()),
    };
    match created {
        Err(error) if error.errno() == Some(Errno::EOPNOTSUPP as i32) => Err(SetupError::Unsupported(device)),
        other => Ok(other?),
    }
}

fn wireguard_peers(plan: &Plan, ipv6: Option<Mapping<Ipv6Addr>>) -> BTreeMap<Key, wireguard::Peer> {
    let peers = plan.endpoints.iter().filter_map(|(address, endpoint)| {
        let ipv4 = endpoint.pod_cidrs.iter().copied();
        let ipv6 = ipv4.clone().filter_map(|cidr| Some(IpNetwork::V6(ipv6?.network(cidr))));
        let peer = wireguard::Peer {
            endpoint: Some(SocketAddrV4::new(*address, Device::Wireguard.port())),
            allowed: ipv4.map(IpNetwork::V4).chain(ipv6).collect(),
        };
        Some((endpoint.key?, peer))
    });
    peers.collect()
}
