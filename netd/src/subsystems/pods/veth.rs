//! Carries out the plan of [`super::links`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Pods;
use super::links::{
    ActualLinks, DesiredLinks, HOST_MAC, Inside, POD_INTERFACE, PodLink, Step, host_interface, is_host_interface,
};
use super::sandbox::{Addressing, Outside};
use crate::kernel::family::Address;
use crate::kernel::rtnl::{Link, LinkAddress, Neighbour, ROUTE_PROTOCOL, Route, Rtnl, Target};
use crate::kernel::{KernelError, short, sysctl};
use crate::state::interfaces::{Host, LOOPBACK_INDEX};

/// The kernel's link watcher runs at least once a second.
const CARRIER_TIMEOUT: Duration = Duration::from_millis(1100);

impl Pods {
    /// Creates, repairs and deletes veth pairs, and updates `host.links`. Returns the number of repairs.
    pub(crate) fn sync(&mut self, host: &mut Host, resync: bool) -> Result<u64, KernelError> {
        self.mtu = host.mtu;
        self.failed.clear();
        let mut repairs = self.sync_links(host)?;
        if resync {
            repairs += repair_rp_filter(&host.links)?;
        }
        self.inspect.clear();
        self.dirty = false;
        Ok(repairs)
    }

    fn sync_links(&mut self, host: &mut Host) -> Result<u64, KernelError> {
        let Some(ipam) = &self.ipam else { return Ok(0) };
        let gateway = ipam.gateway();
        let desired = DesiredLinks {
            pods: ipam.in_use().map(|(uid, address)| PodLink { uid: uid.into(), address }).collect(),
            gateway: Some(gateway),
            node: Some(self.config.advertise),
            mtu: self.mtu,
            gone: self.removed.keys().cloned().collect(),
        };
        let links = host.links.drain(..).map(|link| (link.name.clone(), link)).collect();
        let mut actual = self.read_links(links, &host.addresses)?;
        for pod in &desired.pods {
            let link = actual.host.get(&host_interface(&pod.uid));
            // Both ends get a new MTU at once: the smaller one drops what the other lets through.
            if link.is_none_or(|link| link.mtu != self.mtu) || self.inspect.contains(&pod.uid) {
                match self.inspect_pod(pod, gateway, link) {
                    Ok(inside) => actual.pods.extend(inside.map(|inside| (pod.uid.clone(), inside))),
                    Err(error) => drop(self.failed.insert(pod.uid.clone(), Arc::new(error))),
                }
            }
        }
        let steps = super::links::plan(&desired, &actual);
        self.execute_all(&steps, &desired)?;
        host.links = if steps.is_empty() { actual.host.into_values().collect() } else { self.rtnl.links()? };
        self.removed.clear();
        let desired = DesiredLinks { gone: BTreeSet::new(), ..desired };
        let unchanged = self.applied.as_ref() == Some(&desired);
        let repaired = steps.iter().filter(|step| step.is_repair());
        let repairs = if unchanged && self.failed.is_empty() { repaired.count() as u64 } else { 0 };
        self.applied = self.failed.is_empty().then_some(desired);
        Ok(repairs)
    }

    /// Reads the node's side.
    pub(super) fn read_links<A: Address>(
        &mut self,
        links: BTreeMap<String, Link>,
        addresses: &[LinkAddress<A>],
    ) -> Result<ActualLinks<A>, KernelError> {
        let loopback = addresses.iter().filter(|address| address.index == LOOPBACK_INDEX);
        Ok(ActualLinks {
            host: links,
            neighbours: self.rtnl.neighbours_of()?,
            loopback: loopback.map(|address| address.network).collect(),
            pods: BTreeMap::new(),
        })
    }

    fn inspect_pod(
        &mut self,
        pod: &PodLink,
        gateway: Ipv4Addr,
        link: Option<&Link>,
    ) -> Result<Option<Inside>, KernelError> {
        let ipv6 = self.ipv6_address(pod.address).zip(self.ipv6_stack());
        let outside = Outside {
            link,
            mtu: self.mtu,
            ipv4: Addressing { address: pod.address, gateway },
            ipv6: ipv6.map(|(address, stack)| Addressing { address, gateway: stack.gateway() }),
        };
        let Some(sandbox) = self.sandboxes.get_mut(&pod.uid) else { return Ok(None) };
        let side = sandbox.inspect(&outside, &mut self.rtnl)?;
        Ok(side.zip(sandbox.record.clone()).map(|(side, record)| Inside { side, record }))
    }

    pub(super) fn execute_all<A: Address>(
        &mut self,
        steps: &[Step<A>],
        desired: &DesiredLinks<A>,
    ) -> Result<(), KernelError> {
        let Some(gateway) = desired.gateway else { return Ok(()) };
        for step in steps {
            // One Pod's trouble must not keep the others from the network; its own further steps
            // would only fail as well.
            if step.pod().is_some_and(|uid| self.failed.contains_key(uid)) {
                continue;
            }
            tracing::debug!(%step, "link");
            match (self.execute(step, gateway), step.pod()) {
                (Ok(()), _) => {}
                (Err(error), Some(uid)) => {
                    tracing::error!(pod = uid, %error, "cannot connect a Pod; trying again");
                    self.failed.insert(uid.to_owned(), Arc::new(error));
                }
                (Err(error), None) => return Err(error),
            }
        }
        Ok(())
    }

    fn execute<A: Address>(&mut self, step: &Step<A>, gateway: A) -> Result<(), KernelError> {
        match step {
            Step::Delete(name) => self.rtnl.delete_link(name),
            Step::GatewayAddress(ip) => {
                self.rtnl.set_link(LOOPBACK_INDEX, true, None, None)?;
                self.rtnl.add_address_of(LOOPBACK_INDEX, ip.host())
            }
            Step::Create(pod) => self.create(pod),
            Step::HostUp(pod) => self.host_up(pod),
            Step::HostNeighbour(pod) => {
                let name = host_interface(&pod.uid);
                let index = index_of(&mut self.rtnl, &name)?;
                // The entry is gone whenever IPv6 has been off.
                if A::IS_IPV6 {
                    sysctl::enable_ipv6(&name)?;
                }
                self.rtnl.set_neighbour(Neighbour { index, address: pod.address, mac: pod.mac() })
            }
            Step::PodRecord(uid, record) => self.sandboxes.get_mut(uid).map_or(Ok(()), |sandbox| sandbox.save(record)),
            Step::PodMtu(uid, mtu) => self.inside(uid, |rtnl, index| rtnl.set_link(index, false, Some(*mtu), None)),
            Step::PodAddress(pod) => {
                self.inside(&pod.uid, |rtnl, index| rtnl.add_address_of(index, pod.address.host()))
            }
            Step::PodUp(uid) => self.inside(uid, |rtnl, index| rtnl.set_link(index, true, None, None)),
            Step::PodNeighbour(uid) => {
                self.inside(uid, |rtnl, index| rtnl.set_neighbour(Neighbour { index, address: gateway, mac: HOST_MAC }))
            }
            Step::PodGatewayRoute(uid) => {
                self.inside(uid, |rtnl, index| rtnl.set_route_of(&pod_route::<A>(gateway.host(), Target::Link(index))))
            }
            Step::PodNodeRoute(uid, node) => self
                .inside(uid, |rtnl, index| rtnl.set_route_of(&pod_route(node.host(), Target::Gateway(gateway, index)))),
            Step::PodDefaultRoute(uid) => {
                self.inside(uid, |rtnl, index| rtnl.set_route_of(&pod_route(A::ANY, Target::Gateway(gateway, index))))
            }
        }
    }

    fn create(&mut self, pod: &PodLink<impl Address>) -> Result<(), KernelError> {
        let Some(sandbox) = self.sandboxes.get_mut(&pod.uid) else { return Ok(()) };
        let name = host_interface(&pod.uid);
        sandbox.rtnl.add_veth(POD_INTERFACE, pod.mac(), &name, HOST_MAC, self.netns.as_fd(), self.mtu)
    }

    /// The node's side: no forged sources (RFC 3704, strict), and no IPv6 before its policy.
    fn host_up(&mut self, pod: &PodLink<impl Address>) -> Result<(), KernelError> {
        let name = host_interface(&pod.uid);
        debug_assert!(is_host_interface(&name));
        let link = link_named(&mut self.rtnl, &name)?;
        sysctl::set(&format!("ipv4/conf/{name}/rp_filter"), "1")?;
        sysctl::set(&format!("ipv4/conf/{name}/forwarding"), "1")?;
        if !link.up {
            sysctl::disable_ipv6(&name)?;
        }
        if self.config.short_path {
            short::prepare(&name);
        }
        self.rtnl.set_link(link.index, true, Some(self.mtu), Some(&pod.uid))?;
        self.await_carrier(pod)
    }

    /// Both sides are up, but until the kernel's link watcher has run they drop what they are
    /// given; a SYN lost so costs a second.
    fn await_carrier(&mut self, pod: &PodLink<impl Address>) -> Result<(), KernelError> {
        let name = host_interface(&pod.uid);
        let Some(sandbox) = self.sandboxes.get_mut(&pod.uid) else { return Ok(()) };
        let deadline = Instant::now() + CARRIER_TIMEOUT;
        loop {
            let host = self.rtnl.link(&name)?.is_some_and(|link| link.operational);
            // The Pod may have set its end down, or renamed it.
            let Some(inside) = sandbox.rtnl.link(POD_INTERFACE)?.filter(|link| link.up) else { return Ok(()) };
            if host && inside.operational {
                return Ok(());
            }
            if Instant::now() >= deadline {
                tracing::warn!(pod = pod.uid, interface = name, "the veth pair has no carrier after 1 s");
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn inside(
        &mut self,
        uid: &str,
        act: impl FnOnce(&mut Rtnl, u32) -> Result<(), KernelError>,
    ) -> Result<(), KernelError> {
        let Some(sandbox) = self.sandboxes.get_mut(uid) else { return Ok(()) };
        let index = index_of(&mut sandbox.rtnl, POD_INTERFACE)?;
        act(&mut sandbox.rtnl, index)
    }
}

/// No kernel event reports a changed sysctl, so every resync checks it.
fn repair_rp_filter(links: &[Link]) -> Result<u64, KernelError> {
    let mut repairs = 0;
    for link in links.iter().filter(|link| is_host_interface(&link.name) && link.up) {
        match sysctl::set(&format!("ipv4/conf/{}/rp_filter", link.name), "1") {
            Ok(changed) => repairs += u64::from(changed),
            // The interface was just deleted.
            Err(error) if error.errno() == Some(nix::errno::Errno::ENOENT as i32) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(repairs)
}

fn index_of(rtnl: &mut Rtnl, name: &str) -> Result<u32, KernelError> {
    Ok(link_named(rtnl, name)?.index)
}

fn link_named(rtnl: &mut Rtnl, name: &str) -> Result<Link, KernelError> {
    rtnl.link(name)?.ok_or_else(|| KernelError::NoInterface { verb: "set up", name: name.into() })
}

fn pod_route<A: Address>(destination: A::Network, target: Target<A>) -> Route<A> {
    Route { destination, target, source: None, metric: 0, protocol: ROUTE_PROTOCOL }
}
