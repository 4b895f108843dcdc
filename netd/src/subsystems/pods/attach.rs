//! Address allocation, and the answers to Attach and Detach.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use ipnetwork::Ipv4Network;
use tokio::sync::oneshot;

use super::links::{host_interface, is_host_interface};
use super::{Attachment, EngineError, PendingAttach, Pods};
use crate::kernel::KernelError;
use crate::kernel::rtnl::Target;
use crate::state::cluster::Cluster;
use crate::state::interfaces::LOOPBACK_INDEX;
use crate::state::ipam::Ipam;

/// How long an Attach waits for the API to show the Pod or the node's pod CIDR, and for the disk. It is checked every
/// tick, and the answer must arrive before the agent gives up.
pub(crate) const ATTACH_TIMEOUT: Duration =
    trellis_proto::patience::ATTACH_LIMIT.saturating_sub(Duration::from_millis(1500));

impl Pods {
    /// Brings the allocator up to date with the cluster state.
    pub(crate) fn update_allocator(&mut self, cluster: &mut Cluster, synced: bool) {
        self.ensure_ipam(cluster);
        self.update_ipv6_prefix(cluster, synced);
        // The saved state may be older than a Pod.
        if synced {
            self.quarantine_known_addresses(cluster);
            self.release_vanished(cluster);
            self.note_deleted_pods(cluster);
        }
    }

    /// Removes interfaces that have no allocation. They are left when netd dies between creating one
    /// and saving its address, or between a Detach and deleting one.
    pub(crate) fn remove_orphans(&mut self) {
        let Some(ipam) = &self.ipam else { return };
        let known: BTreeSet<String> = ipam.in_use().map(|(uid, _)| host_interface(uid)).collect();
        let links = match self.rtnl.links() {
            Ok(links) => links,
            Err(error) => return tracing::error!(%error, "cannot look for orphaned interfaces"),
        };
        let has_link = |uid: &str| links.iter().any(|link| link.name == host_interface(uid));
        let uids = ipam.in_use().map(|(uid, _)| uid);
        self.vanished = uids.filter(|uid| !has_link(uid)).map(str::to_owned).collect();
        for link in links.iter().filter(|link| is_host_interface(&link.name) && !known.contains(&link.name)) {
            tracing::info!(interface = link.name, "removing an interface that belongs to no allocation");
            if let Err(error) = self.rtnl.delete_link(&link.name) {
                tracing::error!(interface = link.name, %error, "cannot remove it");
            }
        }
    }

    /// A Detach is answered before it is saved, so after a crash the file can name Pods that nobody will detach again.
    fn release_vanished(&mut self, cluster: &mut Cluster) {
        let ended: Vec<String> = self.vanished.extract_if(.., |uid| !cluster.shows_pod(uid)).collect();
        for uid in ended {
            cluster.forget_local(&uid);
            self.release(&uid);
        }
    }

    fn assigned_cidr(&self, cluster: &Cluster) -> Option<Ipv4Network> {
        cluster.nodes.get(&self.config.node_name)?.pod_cidrs.first().copied()
    }

    /// Creates the allocator when the pod CIDR becomes known, or changes while no Pod is attached.
    fn ensure_ipam(&mut self, cluster: &Cluster) {
        let Some(wanted) = self.assigned_cidr(cluster) else { return };
        match &self.ipam {
            Some(ipam) if ipam.cidr() == wanted => self.deferred_cidr = None,
            Some(ipam) if ipam.in_use().next().is_some() => {
                // Logged once, although every event leads here.
                if self.deferred_cidr.replace(wanted) != Some(wanted) {
                    tracing::error!(
                        known = %ipam.cidr(), new = %wanted,
                        "the node's pod CIDR changed while Pods have addresses of the old one; it takes effect when they are gone"
                    );
                }
            }
            _ => {
                let mut ipam = Ipam::new(wanted);
                let now = self.started.elapsed();
                if let Err(error) = self.adopt_addresses(&mut ipam) {
                    tracing::error!(%error, "cannot look for Pods that have addresses already");
                    return;
                }
                for (uid, address) in cluster.shown_addresses() {
                    ipam.rest(uid, address, now);
                }
                self.writer.save(&ipam);
                tracing::info!(cidr = %wanted, "the node has a pod CIDR");
                if let Some(before) = self.ipam.replace(ipam)
                    && let Err(error) = self.rtnl.delete_address(LOOPBACK_INDEX, before.gateway().into())
                {
                    tracing::warn!(%error, "cannot remove the previous pod CIDR's gateway address from lo");
                }
                self.ipam_is_new = true;
                self.dirty = true;
                self.pod_cidr.send_replace(Some(wanted));
            }
        }
    }

    /// The state file is gone but Pods run: their interfaces and routes tell their addresses.
    fn adopt_addresses(&mut self, ipam: &mut Ipam) -> Result<(), KernelError> {
        let links = self.rtnl.links()?;
        let routes = self.rtnl.routes()?;
        for link in links.iter().filter(|link| is_host_interface(&link.name)) {
            let Some(uid) = &link.alias else { continue };
            let address = routes
                .iter()
                .find(|route| route.target == Target::Link(link.index) && route.destination.prefix() == 32);
            if let Some(route) = address
                && ipam.adopt(uid, route.destination.ip())
            {
                tracing::info!(pod = uid, address = %route.destination.ip(), "adopted a Pod's address");
            }
        }
        self.adopt_ipv6(ipam)
    }

    /// A new allocator does not know which addresses were freed recently, so it quarantines those that
    /// the API shows and no interface has. Repeated once synced, because the saved state may be stale.
    fn quarantine_known_addresses(&mut self, cluster: &Cluster) {
        let now = self.started.elapsed();
        let Some(ipam) = self.ipam.as_mut().filter(|_| self.ipam_is_new) else { return };
        self.ipam_is_new = false;
        for (uid, address) in cluster.shown_addresses() {
            if ipam.rest(uid, address, now) {
                tracing::info!(pod = uid, %address, "quarantined the address of a Pod that is not attached");
            }
        }
    }

    /// Records the revision at which the Pod of each freed address had left the API. The address is
    /// reused only after every node has applied that revision.
    fn note_deleted_pods(&mut self, cluster: &Cluster) {
        let revision = cluster.revision();
        if let Some(ipam) = &mut self.ipam {
            // If this is lost it is recorded again at a later revision, so saving it is not urgent.
            ipam.note_gone(revision, |uid| cluster.shows_pod(uid));
        }
    }

    /// Allocates addresses for waiting Pods, starts saving them, and refuses the Pods that cannot have one.
    pub(crate) fn admit(&mut self, cluster: &Cluster, min_applied: u64) -> Vec<PendingAttach> {
        let now = self.started.elapsed();
        // Other nodes have no route to the old pod CIDR. With new Pods in it, it would never be left.
        let moving =
            self.assigned_cidr(cluster).is_some_and(|shown| self.ipam.as_ref().is_some_and(|i| i.cidr() != shown));
        let mut ready = Vec::new();
        let mut refused: Vec<(PendingAttach, EngineError)> = Vec::new();
        let mut waiting = Vec::new();
        let mut allocated = false;
        for attach in std::mem::take(&mut self.attaching) {
            let uid = attach.uid.clone();
            let known = cluster.pods.contains_key(&uid) || cluster.local.contains_key(&uid);
            let timed_out = attach.since.elapsed() >= ATTACH_TIMEOUT;
            if !self.sandboxes.contains_key(&uid) {
                refused.push((attach, EngineError::NotHandedOver(uid)));
            } else if !known || !cluster.is_complete() {
                if timed_out {
                    refused.push((attach, EngineError::UnknownPod(uid)));
                } else {
                    waiting.push(attach);
                }
            } else if let Some(ipam) = self.ipam.as_mut().filter(|ipam| !moving || ipam.address_of(&uid).is_some()) {
                let had = ipam.address_of(&uid).is_some();
                match ipam.allocate(&uid, now, min_applied) {
                    Ok(address) => {
                        // A running Pod keeps its families. After a reboot it has an address, but no link.
                        let can_change = ipam.has_ipv6(address) != self.ipv6.is_for_new_pods();
                        let has_record = self.sandboxes.get(&uid).is_some_and(|sandbox| sandbox.record.is_some());
                        let mut has_no_link = || matches!(self.rtnl.link(&host_interface(&uid)), Ok(None));
                        if can_change && (!had || !has_record && has_no_link()) {
                            ipam.set_ipv6(address, self.ipv6.is_for_new_pods());
                            allocated = true;
                        }
                        allocated |= !had;
                        self.removed.remove(&host_interface(&uid));
                        self.inspect.insert(uid);
                        ready.push(attach);
                    }
                    Err(error) => refused.push((attach, error.into())),
                }
            } else if timed_out {
                let why = if moving { EngineError::PodCidrChanged(uid) } else { EngineError::NoPodCidr(uid) };
                refused.push((attach, why));
            } else {
                waiting.push(attach);
            }
        }
        self.attaching = waiting;
        // One write covers the whole batch.
        if !ready.is_empty() {
            self.save();
        }
        self.dirty |= allocated;
        self.allocated |= allocated;
        for (attach, error) in refused {
            let _ = attach.reply.send(Err(error));
        }
        ready
    }

    /// Frees the Pod's address. The reply is sent after the next pass, even if the disk is slow or full: a Pod's files
    /// are deleted only after it is detached.
    pub(crate) fn detach(&mut self, uid: &str, reply: oneshot::Sender<Result<(), EngineError>>) {
        self.sandboxes.remove(uid);
        self.inspect.remove(uid);
        for (attach, _) in self.unsaved.extract_if(.., |(attach, _)| attach.uid == uid) {
            let _ = attach.reply.send(Err(EngineError::NotHandedOver(attach.uid)));
        }
        self.release(uid);
        self.detaching.push(reply);
    }

    fn release(&mut self, uid: &str) {
        let now = self.started.elapsed();
        if let Some(address) = self.ipam.as_mut().and_then(|ipam| ipam.release(uid, now)) {
            self.removed.insert(host_interface(uid), address);
            self.dirty = true;
        }
    }

    /// Answers the admitted Attach requests and all Detach requests with the result of a pass. A successful Attach
    /// also waits for its address to be saved.
    pub(crate) fn answer(
        &mut self,
        admitted: Vec<PendingAttach>,
        pass: &Result<(), Arc<KernelError>>,
        revision: u64,
        notify: impl Fn(&str) -> Vec<Ipv4Addr>,
    ) {
        for attach in admitted {
            let uid = attach.uid.clone();
            let answer = match (self.failed.get(&uid).or(pass.as_ref().err()), &self.ipam) {
                (Some(error), _) => Err(EngineError::Kernel(uid, Arc::clone(error))),
                (None, None) => Err(EngineError::NoPodCidr(uid)),
                (None, Some(ipam)) => match ipam.address_of(&uid) {
                    Some(address) => {
                        let (gateway, notify) = (ipam.gateway(), notify(&uid));
                        Ok(Attachment {
                            address,
                            ipv6: if self.ipv6.is_ready { self.ipv6_address(address) } else { None },
                            gateway,
                            mtu: self.mtu,
                            revision,
                            notify,
                        })
                    }
                    None => Err(EngineError::NotHandedOver(uid)),
                },
            };
            match answer {
                Ok(attachment) => self.unsaved.push((attach, attachment)),
                Err(error) => drop(attach.reply.send(Err(error))),
            }
        }
        self.answer_saved();
        for reply in self.detaching.drain(..) {
            let _ = reply.send(pass.clone().map_err(|error| EngineError::Kernel("being detached".into(), error)));
        }
    }
}
