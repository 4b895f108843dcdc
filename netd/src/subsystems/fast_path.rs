//! The fast path ([`crate::kernel::short`]) as the engine keeps it: there when the kernel allows it,
//! never in the way of anything else.
//!
//! A Pod's interface gets its filters once it has carried [`BUSY_PACKETS`]. Right after its qdisc is made they would hold
//! the kernel's one lock for links during a grace period of RCU, for which other Pods' starts wait; and most Pods
//! never talk that much. The programs are loaded for the first such Pod.
//!
//! Its promise is the policy's: whatever a pass changed in the kernel, nothing remembered before it
//! is valid when somebody is told that it is done.

use std::collections::BTreeSet;
use std::thread::JoinHandle;

use nix::errno::Errno;
use trellis_model::tunnel::Device;
use trellis_proto::pod_link::is_host_interface;

use crate::kernel::rtnl::Link;
use crate::kernel::short::{self, ShortPath};
use crate::kernel::{KernelError, conntrack};

/// In both directions together: a second or less of a connection that is in a hurry.
const BUSY_PACKETS: u64 = 10_000;

/// See the module.
pub(crate) struct FastPath {
    state: State,
    /// The programs are, or will be, loaded for IPv6 too.
    with_ipv6: bool,
    /// Programs that nobody here can make forget may be attached: another netd's, or those that are being replaced.
    left_over: bool,
    /// Interfaces that have it, by index.
    attached: BTreeSet<u32>,
    /// They are to be looked at as well.
    due: bool,
}

enum State {
    Off,
    Wanted,
    /// On a thread of its own: aya reads all of the kernel's types first, for 50 ms.
    Loading(JoinHandle<Result<ShortPath, KernelError>>),
    On(Box<ShortPath>),
}

impl FastPath {
    pub(crate) fn new(wanted: bool) -> Self {
        let state = if wanted { State::Wanted } else { State::Off };
        Self { state, with_ipv6: false, left_over: true, attached: BTreeSet::new(), due: false }
    }

    /// The next look is at those interfaces too that have it already.
    pub(crate) fn look_again(&mut self) {
        self.due = true;
    }

    /// The programs are there and wait to be attached.
    pub(crate) fn is_ready(&self) -> bool {
        matches!(&self.state, State::Loading(thread) if thread.is_finished())
    }

    /// Says whether the node has IPv6. After a change, [`Self::tend`] must follow, and replaces the programs.
    pub(crate) fn set_ipv6(&mut self, with_ipv6: bool) {
        let has_changed = std::mem::replace(&mut self.with_ipv6, with_ipv6) != with_ipv6;
        if has_changed && matches!(self.state, State::Loading(_) | State::On(_)) {
            self.state = State::Wanted;
            self.left_over = true;
            self.attached.clear();
        }
    }

    /// To be called before anything else is changed. Answers how often somebody had removed it.
    pub(crate) fn tend(&mut self, links: &[Link], underlay: Option<u32>, looked: bool) -> u64 {
        self.clear(links, underlay);
        if !looked {
            return 0;
        }
        let busy = links.iter().any(is_busy);
        self.load(busy);
        if !busy {
            return 0;
        }
        match self.attach(links, underlay) {
            Ok(repairs) => repairs,
            Err(error) => {
                if self.attached.is_empty() {
                    tracing::info!(%error, "the eBPF fast path is unavailable; using normal forwarding");
                } else {
                    tracing::warn!(%error, "the eBPF fast path was disabled; using normal forwarding");
                }
                (self.state, self.left_over) = (State::Off, true);
                self.clear(links, underlay);
                0
            }
        }
    }

    /// Nothing that was remembered is valid any more.
    pub(crate) fn forget(&mut self) -> Result<(), KernelError> {
        match &mut self.state {
            State::On(path) => path.forget(),
            _ => Ok(()),
        }
    }

    fn clear(&mut self, links: &[Link], underlay: Option<u32>) {
        if !self.left_over {
            return;
        }
        for link in links {
            if let Err(error) = short::detach(&link.name) {
                // What it remembers it forgets within a second. No stranger's interface keeps Pods from their network.
                tracing::warn!(%error, "an earlier eBPF fast path may still be attached");
            }
        }
        self.left_over = false;
        if !matches!(self.state, State::Off) {
            // Now, when the least is under way.
            able(links, underlay).for_each(|link| short::prepare(&link.name));
        }
    }

    fn load(&mut self, busy: bool) {
        let loaded = match std::mem::replace(&mut self.state, State::Off) {
            State::Wanted if busy => {
                let with_ipv6 = self.with_ipv6;
                let thread =
                    std::thread::Builder::new().name("short-path".into()).spawn(move || ShortPath::load(with_ipv6));
                match thread {
                    Ok(thread) => self.state = State::Loading(thread),
                    Err(error) => tracing::warn!(%error, "cannot start a thread to load the eBPF fast path"),
                }
                return;
            }
            State::Loading(thread) if thread.is_finished() => thread.join(),
            other => {
                self.state = other;
                return;
            }
        };
        match loaded {
            Ok(Ok(path)) => {
                conntrack::tune_for_gaps();
                self.state = State::On(Box::new(path));
            }
            Ok(Err(error)) => tracing::info!(%error, "the eBPF fast path is unavailable; using normal forwarding"),
            Err(_) => tracing::error!("cannot load the eBPF fast path"),
        }
    }

    fn attach(&mut self, links: &[Link], underlay: Option<u32>) -> Result<u64, KernelError> {
        let State::On(path) = &mut self.state else { return Ok(0) };
        let due = std::mem::take(&mut self.due);
        let mut repairs = 0;
        self.attached.retain(|index| links.iter().any(|link| link.index == *index));
        for link in able(links, underlay).filter(|link| !is_host_interface(&link.name) || is_busy(link)) {
            let known = self.attached.contains(&link.index);
            if known && !due {
                continue;
            }
            match path.attach(&link.name) {
                Ok(added) => repairs += u64::from(known && added),
                // It went meanwhile.
                Err(error) if error.errno() == Some(Errno::ENODEV as i32) => continue,
                Err(error) if Some(link.index) == underlay => return Err(error),
                Err(error) if !known => {
                    tracing::warn!(%error, link.name, "an interface does not use the eBPF fast path")
                }
                Err(_) => {}
            }
            self.attached.insert(link.index);
        }
        Ok(repairs)
    }
}

/// Pods' interfaces, the underlay's and the VXLAN device; what has no Ethernet header the programs cannot read.
fn able(links: &[Link], underlay: Option<u32>) -> impl Iterator<Item = &Link> {
    links.iter().filter(move |link| {
        let is_uplink = Some(link.index) == underlay || link.name == Device::Vxlan.interface();
        link.up && link.mac.is_some() && (is_uplink || is_host_interface(&link.name))
    })
}

/// Is this a Pod's interface with much to carry?
fn is_busy(link: &Link) -> bool {
    link.packets >= BUSY_PACKETS && is_host_interface(&link.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trellis_proto::pod_link::host_interface;

    fn link(index: u32, name: &str, packets: u64) -> Link {
        Link {
            index,
            name: name.into(),
            up: true,
            mtu: 1500,
            mac: Some([2; 6]),
            alias: None,
            operational: true,
            carrier: true,
            packets,
            ..Link::default()
        }
    }

    #[test]
    fn pods_and_the_underlay_can_have_it_and_nobody_else() {
        let links = [
            link(1, "lo", 0),
            link(2, "eth0", 0),
            link(3, "eth1", 0),
            link(4, &host_interface("a"), 0),
            Link { up: false, ..link(5, &host_interface("b"), 0) },
        ];
        let chosen = |links, underlay| able(links, underlay).map(|link| link.index).collect::<Vec<_>>();
        assert_eq!(chosen(&links, Some(2)), [2, 4]);
        assert_eq!(chosen(&links, None), [4]);
        let without = Link { mac: None, ..link(2, "wg0", 0) };
        assert!(chosen(&[without], Some(2)).is_empty(), "no Ethernet header to write");
    }

    #[test]
    fn only_a_pod_makes_its_interface_busy() {
        assert!(!is_busy(&link(1, "eth0", u64::MAX)));
        assert!(!is_busy(&link(2, &host_interface("a"), BUSY_PACKETS - 1)));
        assert!(is_busy(&link(2, &host_interface("a"), BUSY_PACKETS)));
    }
}
