//! Drives the elections and answers ARP, with one task for each interface that has a virtual IP in its subnet.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;
use trellis_proto::patience::stretched;
use trellis_proto::thread::{DEFAULT_STACK_BYTES, RuntimeThread};

use super::candidacy::{Candidacies, Interface};
use super::election::{ADVERTISE_TICKS, Election, HANDOVER_TICKS, Priority, SILENCE_TICKS, TICK};
use super::{Reporter, frame};
use crate::kernel::packet::PacketSocket;

const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The service manager allows 10 s for stopping, and the engine needs some of them.
const MAX_HANDOVER: Duration = Duration::from_secs(4);

/// Holds virtual IPs for as long as it exists. It has its own thread, because a late advertisement moves an address.
pub(crate) struct Speaker {
    shared: Shared,
    _thread: RuntimeThread,
}

#[derive(Clone)]
struct Shared {
    candidacies: watch::Receiver<Candidacies>,
    held: watch::Sender<BTreeSet<Ipv4Addr>>,
    stopping: watch::Sender<bool>,
    restarting: watch::Sender<bool>,
    /// What the previous netd held, with which priority. An address is removed when its election starts.
    inherited: watch::Sender<BTreeMap<Ipv4Addr, u8>>,
}

impl Speaker {
    /// Continues where [`Self::pause`] left off. Opens no socket until the cluster has a virtual IP.
    pub(crate) async fn resume(candidacies: watch::Receiver<Candidacies>, file: &Path) -> io::Result<Self> {
        let saved = std::fs::read(file).and_then(|bytes| std::fs::remove_file(file).map(|()| bytes));
        Self::start_with(candidacies, serde_json::from_slice(&saved.unwrap_or_default()).unwrap_or_default()).await
    }

    async fn start_with(
        candidacies: watch::Receiver<Candidacies>,
        inherited: BTreeMap<Ipv4Addr, u8>,
    ) -> io::Result<Self> {
        let thread = RuntimeThread::start("virtual-ips", DEFAULT_STACK_BYTES).await?;
        let (held, stopping, restarting) = Default::default();
        let shared = Shared { candidacies, held, stopping, restarting, inherited: watch::Sender::new(inherited) };
        thread.handle().spawn(follow_interfaces(shared.clone()));
        Ok(Self { shared, _thread: thread })
    }

    /// Tells the control plane what this speaker holds.
    pub(crate) fn reporter(&self) -> Reporter {
        let Shared { candidacies, held, restarting, .. } = &self.shared;
        Reporter { candidacies: candidacies.clone(), held: held.subscribe(), restarting: restarting.subscribe() }
    }

    /// Asks the other nodes to wait for the next netd, because the kernel keeps serving the open connections. `file` must
    /// not outlive a boot. A machine that shuts down hands its addresses over instead.
    pub(crate) async fn pause(&self, file: &Path) {
        let (held, candidacies) = (self.shared.held.borrow().clone(), self.shared.candidacies.borrow().clone());
        let priorities: BTreeMap<_, _> =
            held.iter().filter_map(|address| Some((address, candidacies.0.get(address)?.priority as u8))).collect();
        let is_leaving = priorities.values().any(|priority| *priority == Priority::ShuttingDown as u8);
        if held.is_empty() || is_leaving || std::fs::write(file, serde_json::json!(priorities).to_string()).is_err() {
            return self.hand_over().await;
        }
        self.shared.restarting.send_replace(true);
        tokio::time::sleep(stretched(TICK * ADVERTISE_TICKS * 3).min(MAX_HANDOVER)).await;
    }

    /// Returns once other nodes have taken the addresses, or have had the time to.
    pub async fn hand_over(&self) {
        self.shared.stopping.send_replace(true);
        let (mut held, limit) = (self.shared.held.subscribe(), stretched(TICK * HANDOVER_TICKS * 2).min(MAX_HANDOVER));
        if tokio::time::timeout(limit, held.wait_for(BTreeSet::is_empty)).await.is_err() {
            tracing::warn!("stopping before the virtual IPs were handed over");
        }
    }
}

async fn follow_interfaces(mut shared: Shared) {
    let mut tasks = BTreeMap::<Interface, JoinHandle<()>>::new();
    loop {
        let wanted: BTreeSet<Interface> =
            shared.candidacies.borrow_and_update().0.values().filter_map(|candidacy| candidacy.interface).collect();
        tasks.iter().filter(|(interface, _)| !wanted.contains(interface)).for_each(|(_, task)| task.abort());
        tasks.retain(|interface, _| wanted.contains(interface));
        for interface in wanted {
            tasks.entry(interface).or_insert_with(|| tokio::spawn(speak(interface, shared.clone())));
        }
        if shared.candidacies.changed().await.is_err() {
            // Without the engine, the Service rules no longer follow the endpoints.
            shared.stopping.send_replace(!*shared.restarting.borrow());
            return;
        }
    }
}

async fn speak(interface: Interface, shared: Shared) {
    loop {
        match Lan::open(interface, shared.clone()) {
            Ok(lan) => lan.run().await,
            Err(error) => {
                tracing::error!(%error, "cannot open a packet socket for virtual IPs; netd needs CAP_NET_RAW")
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

struct Lan {
    interface: Interface,
    shared: Shared,
    arp: PacketSocket,
    advertisements: PacketSocket,
    elections: BTreeMap<Ipv4Addr, Election>,
    /// This interface's part of [`Shared::held`].
    published: BTreeSet<Ipv4Addr>,
    ticks: u32,
    last_active: Instant,
    /// For so many more ticks after a pause, what this node knows may be outdated.
    stale_ticks: u32,
}

impl Lan {
    fn open(interface: Interface, shared: Shared) -> io::Result<Self> {
        let arp = PacketSocket::open(interface.index, frame::ARP)?;
        let advertisements = PacketSocket::open(interface.index, frame::ADVERTISEMENT)?;
        Ok(Self {
            interface,
            shared,
            arp,
            advertisements,
            elections: BTreeMap::new(),
            published: BTreeSet::new(),
            ticks: 0,
            last_active: Instant::now(),
            stale_ticks: 0,
        })
    }

    async fn run(mut self) {
        let mut ticks = tokio::time::interval(stretched(TICK));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (mut request, mut advertisement) = ([0; frame::MAX_BYTES], [0; frame::MAX_BYTES]);
        loop {
            // Receiving fails once when the interface goes down, and works again when it is up.
            tokio::select! {
                _ = ticks.tick() => self.on_tick(),
                Ok(received) = self.arp.receive(&mut request) => self.on_arp(received),
                Ok(received) = self.advertisements.receive(&mut advertisement) => self.on_advertisement(received),
            }
        }
    }

    fn on_arp(&self, request: &[u8]) {
        let holds = |address| self.elections.get(&address).is_some_and(Election::is_holder);
        send(&self.arp, frame::answer(request, self.interface.mac, holds));
    }

    fn on_advertisement(&mut self, received: &[u8]) {
        let Some((sender, held)) = frame::parse_advertisement(received) else { return };
        self.detect_pause();
        let is_restarting = frame::is_restarting(received, held.len());
        for (address, priority) in held {
            if let Some(election) = self.elections.get_mut(&address) {
                election.on_advertisement(sender, priority);
                if is_restarting {
                    election.await_restart();
                }
            }
        }
    }

    /// A holder that was frozen must not win the address back from its successor.
    fn detect_pause(&mut self) {
        let last_active = std::mem::replace(&mut self.last_active, Instant::now());
        if last_active.elapsed() > stretched(TICK * (SILENCE_TICKS - ADVERTISE_TICKS)) {
            self.stale_ticks = SILENCE_TICKS;
            self.read_candidacies();
        }
    }

    fn on_tick(&mut self) {
        self.detect_pause();
        self.stale_ticks = self.stale_ticks.saturating_sub(1);
        self.read_candidacies();
        self.ticks = self.ticks.wrapping_add(1);
        let (mut advertised, mut announced) = (Vec::new(), Vec::new());
        for (address, election) in &mut self.elections {
            let output = election.on_tick();
            if output.urgent || self.ticks.is_multiple_of(ADVERTISE_TICKS) {
                advertised.extend(output.advertise.map(|priority| (*address, priority)));
            }
            if output.announce {
                announced.extend(frame::announcements(self.interface.mac, *address));
            }
        }
        send(
            &self.advertisements,
            frame::advertisements(self.interface.mac, &advertised, *self.shared.restarting.borrow()),
        );
        send(&self.arp, announced);
        let held = self.elections.iter().filter(|(_, election)| election.is_holder());
        self.publish(held.map(|(address, _)| *address).collect());
    }

    fn read_candidacies(&mut self) {
        let (candidacies, stopping) = (self.shared.candidacies.borrow(), *self.shared.stopping.borrow());
        let highest = if self.stale_ticks > 0 { Priority::Disconnected } else { Priority::Ready };
        let here = Some(self.interface);
        self.elections.retain(|address, _| candidacies.0.get(address).is_some_and(|known| known.interface == here));
        for (address, candidacy) in candidacies.0.iter().filter(|(_, candidacy)| candidacy.interface == here) {
            let election = self.elections.entry(*address).or_insert_with(|| {
                let mut election = Election::new(*address, self.interface.mac);
                self.shared.inherited.send_modify(|inherited| {
                    if let Some(priority) = inherited.remove(address) {
                        election.resume(Priority::from_wire(priority));
                    }
                });
                election
            });
            election.set_priority(if stopping { Priority::Ineligible } else { candidacy.priority.min(highest) });
        }
    }

    fn publish(&mut self, held: BTreeSet<Ipv4Addr>) {
        if held == self.published {
            return;
        }
        held.difference(&self.published).for_each(|address| tracing::info!(%address, "holding a virtual IP"));
        self.published.difference(&held).for_each(|address| tracing::info!(%address, "released a virtual IP"));
        self.shared.held.send_modify(|all| {
            all.retain(|address| !self.published.contains(address));
            all.extend(&held);
        });
        self.published = held;
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        self.publish(BTreeSet::new());
    }
}

/// Every frame is repeated, by this node or at a client's next request.
fn send(socket: &PacketSocket, frames: impl IntoIterator<Item = Vec<u8>>) {
    for frame in frames {
        if let Err(error) = socket.send(&frame) {
            tracing::debug!(%error, "cannot send a frame for a virtual IP");
        }
    }
}

#[cfg(test)]
mod tests {
    use trellis_test_support::files;

    use super::*;

    /// See `tests/fixtures/README.md`.
    #[tokio::test]
    async fn the_addresses_of_a_released_netd_are_inherited() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("virtual-ips.json");
        std::fs::copy(files::fixture("level-7/virtual-ips.json"), &file)?;
        let (_engine, candidacies) = watch::channel(Candidacies::default());
        let speaker = Speaker::resume(candidacies, &file).await?;
        assert!(speaker.shared.inherited.borrow().contains_key(&Ipv4Addr::new(172, 30, 0, 200)));
        Ok(())
    }
}
