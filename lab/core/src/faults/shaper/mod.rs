//! Delays, drops or throttles what leaves an interface, in user space, so that it needs no netem.
//!
//! ```text
//! egress hook ── matches, unmarked ──> tap ──> queue ──> tap ── marked ──> the interface
//! ```
//! The tap device and the nftables table belong to this process, so its death ends the fault.

mod queue;

use std::{
    fs::File,
    io::{Read, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use netlink_packet_route::link::LinkAttribute;
use rtnetlink::LinkUnspec;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};

use self::queue::Queue;
pub use self::queue::Shape;
use super::{
    ip::IpVersion,
    nft::{Chain, Compare, Family, Hook, Meta, OwnedTable, Rule, Table},
};
use crate::{
    Error, Result,
    base::netlink::{connect, must_index},
};

/// Marks the packets that have passed a queue. The kernel clears it when they enter another namespace.
const SHAPED_MARK: u32 = 0x7472_6c73;
/// The start of an IPv6 multicast group's hardware address.
const IPV6_MULTICAST_MAC: [u8; 2] = [0x33, 0x33];
const TCP_FLAGS_OFFSET: u32 = 13;
/// With each combination of the two ECN flags.
const SYN_ACK_FLAGS: [u8; 4] = [0x12, 0x52, 0x92, 0xd2];
const MAX_FRAME_BYTES: usize = 65_536;
const TAP_MTU: u32 = 65_000;
const TAP_QUEUE_PACKETS: u32 = 10_000;
const READ_BATCH: usize = 256;
/// How soon the thread notices that it must stop.
const STOP_PERIOD: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    Tcp = 6,
    Udp = 17,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Port {
    pub protocol: Protocol,
    pub number: u16,
}

/// Selects IP packets. Those with IP options or extension headers, and later fragments, match no port.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Packets {
    All,
    From(Port),
    /// Like `From`, without TCP's handshake, so that new connections can still deliver a request.
    Replies(Port),
    To(Port),
}

impl Packets {
    /// One rule for each family.
    pub fn rules(self) -> impl Iterator<Item = Rule> {
        IpVersion::BOTH.into_iter().map(move |version| self.rule(version))
    }

    pub fn rule(self, version: IpVersion) -> Rule {
        let (port, offset) = match self {
            Self::All => return Rule::of(version),
            Self::Replies(port) if port.protocol == Protocol::Tcp => {
                let offset = version.header_bytes() + TCP_FLAGS_OFFSET;
                let exempt = |rule: Rule, flags| rule.compare_header(offset, Compare::NotEqual, &[flags]);
                return SYN_ACK_FLAGS.into_iter().fold(Self::From(port).rule(version), exempt);
            }
            Self::From(port) | Self::Replies(port) => (port, 0),
            Self::To(port) => (port, 2),
        };
        Rule::of(version)
            .header(version.protocol_offset(), &[port.protocol as u8])
            .header(version.header_bytes() + offset, &port.number.to_be_bytes())
    }
}

#[derive(Debug, Default)]
struct Shared {
    stopping: AtomicBool,
    packets: AtomicU64,
}

/// Shapes until it is dropped, and then sends what it still holds.
#[derive(Debug)]
pub(crate) struct Shaper {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    tap_name: String,
}

impl Shaper {
    /// Shapes what leaves `interface` in the calling thread's network namespace.
    pub async fn start(interface: &str, selected: &[Packets], shape: Shape) -> Result<Self> {
        Self::start_filtered(interface, selected.iter().copied().flat_map(Packets::rules).collect(), shape, |_| true)
            .await
    }

    /// Like [`Shaper::start`]. `passes` sees each selected Ethernet frame first, and may drop it.
    pub(crate) async fn start_filtered(
        interface: &str,
        selected: Vec<Rule>,
        shape: Shape,
        passes: impl Fn(&[u8]) -> bool + Send + 'static,
    ) -> Result<Self> {
        let net = connect()?;
        let interface_index = must_index(&net, interface).await?;
        let tap_name = unique_name();
        let tap = trellis_sandbox::faults::create_tap(&tap_name)?;
        let tap_index = must_index(&net, &tap_name).await?;
        let mut settings = LinkUnspec::new_with_index(tap_index).mtu(TAP_MTU).up().build();
        settings.attributes.push(LinkAttribute::TxQueueLen(TAP_QUEUE_PACKETS));
        net.link().set(settings).execute().await.map_err(Error::netlink(format!("set {tap_name} up")))?;

        let divert =
            |rule: Rule| rule.meta(Meta::Mark, Compare::NotEqual, &SHAPED_MARK.to_ne_bytes()).forward_to(tap_index);
        let release = Rule::default().set_mark(SHAPED_MARK).forward_to(interface_index);
        let spared = Rule::spare_neighbor_discovery().chain([Rule::spare_ipv6_multicast()]);
        let diverted = spared.chain(selected.into_iter().map(divert)).collect();
        let chains = vec![
            Chain { name: "divert", hook: Hook::Egress(interface), rules: diverted },
            Chain { name: "release", hook: Hook::Ingress(&tap_name), rules: vec![release] },
        ];
        let table = Table { family: Family::Netdev, name: &tap_name, chains };
        let how = "it needs Linux 5.17 with CONFIG_NETFILTER_EGRESS and CONFIG_NFT_FWD_NETDEV";
        let unsupported = |error| Error::lacking(format!("cannot divert the packets of {interface} ({error})"), how);
        let table = table.create_owned().map_err(unsupported)?;

        let shared = Arc::new(Shared::default());
        let (queue, counters) = (Queue::new(shape, rand::random()), Arc::clone(&shared));
        let thread =
            thread::Builder::new().name("shaper".to_owned()).spawn(move || run(tap, table, queue, &counters, passes));
        Ok(Self { shared, thread: Some(thread.map_err(Error::io("start a thread"))?), tap_name })
    }

    /// How many packets have entered the queue or were dropped by it.
    pub fn packets(&self) -> u64 {
        self.shared.packets.load(Ordering::Relaxed)
    }

    pub(crate) fn tap_name(&self) -> &str {
        &self.tap_name
    }
}

impl Drop for Shaper {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A name for an interface or table that no other fault uses.
pub(crate) fn unique_name() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("lab{:x}-{:x}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed) & 0xf_ffff)
}

/// A packet that cannot be written is lost, as on a wire.
fn run(mut tap: File, table: OwnedTable, mut queue: Queue, shared: &Shared, passes: impl Fn(&[u8]) -> bool) {
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    while !shared.stopping.load(Ordering::Relaxed) {
        let until_due = queue.next_due().map(|due| due.saturating_duration_since(Instant::now()));
        let timeout = Timespec::try_from(until_due.map_or(STOP_PERIOD, |wait| wait.min(STOP_PERIOD))).ok();
        let _ = poll(&mut [PollFd::new(&tap, PollFlags::IN)], timeout.as_ref());
        for _ in 0..READ_BATCH {
            let Ok(length) = tap.read(&mut buffer) else { break };
            // IPv6 multicast is never diverted, so those packets are the tap device's own.
            if !buffer[..length].starts_with(&IPV6_MULTICAST_MAC) && passes(&buffer[..length]) {
                shared.packets.fetch_add(1, Ordering::Relaxed);
                queue.push(&buffer[..length], Instant::now());
            }
        }
        while let Some(packet) = queue.pop(Instant::now()) {
            let _ = tap.write(&packet);
        }
    }
    for packet in queue.into_packets() {
        let _ = tap.write(&packet);
    }
    // Before the tap closes, or the table would forward into nothing.
    drop(table);
}
