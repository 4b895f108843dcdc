//! netd's hold on one Pod's network namespace: reads it, and keeps its [`Record`] up to date.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;

use trellis_proto::pod_link::{HIDDEN_POD_INTERFACE, POD_INTERFACE};

use super::record::{Part, PodSide, Record, Setup};
use crate::kernel::KernelError;
use crate::kernel::family::{Address, Network};
use crate::kernel::rtnl::{Link, Rtnl};
use crate::state::interfaces::LOOPBACK_INDEX;

/// Linux removes IPv6 from an interface with a smaller MTU.
const MIN_IPV6_MTU: u32 = 1280;

/// The descriptors that the agent handed over for one Pod.
pub(super) struct Sandbox {
    /// Keeps the namespace alive until the Pod is detached.
    _netns: OwnedFd,
    pub(super) rtnl: Rtnl,
    /// As last saved. `None` if netd has not looked inside yet.
    pub(super) record: Option<Record>,
    /// CNI plugins have just run, and no container has. If eth0 is down, the agent had hidden it from Multus.
    pub(super) follows_plugins: bool,
    /// The Pod may have removed its default routes while no netd was watching.
    has_unseen_changes: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Addressing<A> {
    pub(super) address: A,
    pub(super) gateway: A,
}

/// What the node has for a Pod.
pub(super) struct Outside<'a> {
    /// The node's end of the veth pair.
    pub(super) link: Option<&'a Link>,
    pub(super) mtu: u32,
    pub(super) ipv4: Addressing<Ipv4Addr>,
    pub(super) ipv6: Option<Addressing<Ipv6Addr>>,
}

impl Sandbox {
    pub(super) fn new(netns: OwnedFd, mut rtnl: Rtnl, may_change_network: bool) -> Self {
        if let Err(error) = rtnl.watch_routes() {
            tracing::warn!(%error, "cannot watch a Pod's routes");
        }
        // A failure shows again at the first inspection.
        let record = read_record(&mut rtnl).unwrap_or_default();
        let has_unseen_changes = may_change_network && record.as_ref().is_some_and(|r| !r.setup::<Ipv4Addr>().pending);
        Self { _netns: netns, rtnl, record, follows_plugins: false, has_unseen_changes }
    }

    pub(super) fn save(&mut self, record: &Record) -> Result<(), KernelError> {
        if self.record.as_ref() != Some(record) {
            self.rtnl.set_link(LOOPBACK_INDEX, false, None, Some(&record.to_alias()))?;
            self.record = Some(record.clone());
        }
        Ok(())
    }

    /// `None` while the agent hides the interface from Multus.
    pub(super) fn read<A: Address>(&mut self) -> Result<Option<PodSide<A>>, KernelError> {
        let links = self.rtnl.links()?;
        if links.iter().any(|link| link.name == HIDDEN_POD_INTERFACE) {
            return Ok(None);
        }
        self.read_with(links.into_iter().find(|link| link.name == POD_INTERFACE)).map(Some)
    }

    fn read_with<A: Address>(&mut self, link: Option<Link>) -> Result<PodSide<A>, KernelError> {
        Ok(PodSide {
            link,
            addresses: self.rtnl.addresses_of::<A>()?.iter().map(|address| address.network.ip()).collect(),
            neighbours: self.rtnl.neighbours_of()?,
            routes: self.rtnl.routes_of()?,
        })
    }

    /// Records what the Pod has changed in both families, and returns its IPv4 side. `None` if netd must wait.
    pub(super) fn inspect(&mut self, outside: &Outside<'_>, node: &mut Rtnl) -> Result<Option<PodSide>, KernelError> {
        self.note_deleted_default_routes()?;
        let Some(side) = self.read::<Ipv4Addr>()? else { return Ok(None) };
        let mut record = self.starting_record(outside, &side)?;
        if outside.link.is_none() {
            record.on_link_lost();
            // The evidence is gone with the link, and a kill switch must hold.
            if self.has_unseen_changes {
                record.setup_mut::<Ipv4Addr>().removed.insert(Part::Default);
                record.setup_mut::<Ipv6Addr>().removed.insert(Part::Default);
            }
        }
        record.observe(&side, outside.ipv4.address, outside.ipv4.gateway);
        if let Some(link) = &side.link {
            record.observe_mtu(link.mtu, outside.mtu);
        }
        match outside.ipv6 {
            Some(Addressing { address, gateway }) => {
                record.observe(&self.read_with(side.link.clone())?, address, gateway);
                record.setup_mut::<Ipv6Addr>().pending |= outside.mtu < MIN_IPV6_MTU;
            }
            // IPv6 must not appear later, beside a kill switch that covers only IPv4.
            None => *record.setup_mut::<Ipv6Addr>() = Setup { pending: false, removed: [Part::Address].into() },
        }
        // What vanished with the link during this inspection was not removed by the Pod.
        if let Some(link) = outside.link
            && self.record.as_ref() != Some(&record)
            && node.link(&link.name)?.is_none()
        {
            return Ok(None);
        }
        self.save(&record)?;
        self.follows_plugins = false;
        self.has_unseen_changes = false;
        Ok(Some(side))
    }

    fn starting_record(&mut self, outside: &Outside<'_>, side: &PodSide) -> Result<Record, KernelError> {
        if self.follows_plugins && side.link.as_ref().is_some_and(|link| !link.up) {
            return Ok(Record::new(outside.mtu));
        }
        if self.record.is_none() {
            self.record = read_record(&mut self.rtnl)?;
        }
        Ok(match (&self.record, outside.link, &side.link) {
            (Some(record), ..) => record.clone(),
            // The node's end gets its alias last.
            (None, Some(host), Some(link)) if host.alias.is_some() => Record::finished(host.mtu.max(link.mtu)),
            (None, ..) => Record::new(outside.mtu),
        })
    }

    /// The link may be lost between a deletion and the next inspection, which could then no longer see it.
    fn note_deleted_default_routes(&mut self) -> Result<(), KernelError> {
        let deleted = self.rtnl.deleted_default_routes();
        let Some(mut record) = self.record.clone() else { return Ok(()) };
        if deleted.ipv4 {
            record.setup_mut::<Ipv4Addr>().removed.insert(Part::Default);
        }
        if deleted.ipv6 {
            record.setup_mut::<Ipv6Addr>().removed.insert(Part::Default);
        }
        self.save(&record)
    }
}

fn read_record(rtnl: &mut Rtnl) -> Result<Option<Record>, KernelError> {
    let loopback = rtnl.links()?.into_iter().find(|link| link.index == LOOPBACK_INDEX);
    Ok(loopback.and_then(|link| Record::from_alias(&link.alias?)))
}
