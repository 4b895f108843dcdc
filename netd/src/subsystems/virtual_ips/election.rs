//! Elects the holder of one address among the nodes of one LAN, in the manner of VRRP (RFC 5798). Pure.
//!
//! ```text
//!            no holder is heard, or only one of a lower priority
//!   Standby ────────────────────────────────────────────────────► Holder
//!           ◄────────────────────────────────────────────────────
//!            a holder of a higher rank is heard, or it stays ineligible
//! ```
//! Only the holder sends. An equal node never takes the address from it, so there is no failback. Time is counted in
//! the driver's ticks, so a node that was paused does not take its own pause for the holder's silence.

#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;
use std::time::Duration;

use crate::kernel::rtnl::Mac;

pub(super) const TICK: Duration = Duration::from_millis(50);
pub(super) const ADVERTISE_TICKS: u32 = 2;
/// Seven advertisements in a row must be lost.
pub(super) const SILENCE_TICKS: u32 = 15;
/// Candidates wait up to this much longer, each by its weight, so that usually only one takes over.
const SPREAD_TICKS: u64 = 4;
/// The successor of a holder that still serves waits this long before it moves the clients. If two take over at once,
/// the loser yields meanwhile; connections that had started through it would be reset.
const CONTEST_TICKS: u32 = 2;
/// How long an ineligible holder waits for a successor.
pub(super) const HANDOVER_TICKS: u32 = 14;
/// How long the others wait for a holder whose netd restarts.
const RESTART_TICKS: u32 = 100;
/// How long the next netd may then take to catch up with the control plane.
const RESUME_TICKS: u32 = 200;
/// Gratuitous ARP is sent at these ticks after a takeover or a conflict, and then periodically.
const ANNOUNCE_AT: [u32; 3] = [4, 20, 60];
const ANNOUNCE_TICKS: u32 = 600;

/// How well a node would serve an address. The numbers are sent, and leave room for more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// It must not hold the address, or netd is stopping.
    Ineligible = 0,
    /// It cannot forward, or reaches none of the endpoints.
    CutOff = 40,
    /// It cannot reach the control plane, so its endpoints may be outdated.
    Disconnected = 80,
    /// Its machine is shutting down.
    ShuttingDown = 100,
    /// It is cordoned, or the local endpoints that it needs are terminating.
    Draining = 120,
    /// For the API address: it has no live member itself.
    Forwarding = 160,
    Ready = 200,
}

impl Priority {
    pub(super) fn from_wire(number: u8) -> Self {
        let descending =
            [Self::Ready, Self::Forwarding, Self::Draining, Self::ShuttingDown, Self::Disconnected, Self::CutOff];
        descending.into_iter().find(|known| *known as u8 <= number).unwrap_or(Self::Ineligible)
    }

    /// How long a better node waits before it takes over. Nodes notice a failure that affects all at different times.
    fn grace_ticks(self) -> u32 {
        match self {
            Self::CutOff => 20,
            Self::Disconnected => 60,
            // The successor must be ready to pass the open connections back.
            Self::ShuttingDown => 8,
            _ => 0,
        }
    }
}

/// Of two holders, the one with the higher rank stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    priority: Priority,
    weight: u64,
}

/// Spreads addresses over nodes. All releases must agree on it. For one address, no two nodes have the same weight:
/// each step (the finalizer of SplitMix64) is reversible.
fn weight(node: Mac, address: Ipv4Addr) -> u64 {
    let mix = |mut bits: u64| {
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    };
    let node = node.into_iter().fold(0, |bits, byte| (bits << 8) | u64::from(byte));
    mix(node ^ mix(address.to_bits().into()))
}

/// The counters are in ticks.
#[derive(Debug)]
enum State {
    Standby {
        holder: Option<Rank>,
        silent: u32,
        better: u32,
    },
    Holder {
        undisputed: u32,
        ineligible: u32,
        /// What is left of [`CONTEST_TICKS`].
        contest: u32,
    },
    /// It says once that it has let go, which makes the winner announce itself to this node's clients.
    Yielding {
        to: Rank,
    },
}

/// What to send at a tick.
#[derive(Debug, Default)]
pub(super) struct Output {
    pub advertise: Option<Priority>,
    /// The advertisement must not wait for its period.
    pub urgent: bool,
    pub announce: bool,
}

#[derive(Debug)]
pub(super) struct Election {
    address: Ipv4Addr,
    own: Rank,
    state: State,
    /// After how many silent ticks the address is vacant.
    silence_limit: u32,
    /// The priority from before a restart, and for how many more ticks it holds.
    resumed: Option<(Priority, u32)>,
}

impl Election {
    pub(super) fn new(address: Ipv4Addr, node: Mac) -> Self {
        let own = Rank { priority: Priority::Ineligible, weight: weight(node, address) };
        Self {
            address,
            own,
            state: State::Standby { holder: None, silent: 0, better: 0 },
            silence_limit: SILENCE_TICKS,
            resumed: None,
        }
    }

    /// The previous netd held the address. This one continues unless it hears another holder first.
    pub(super) fn resume(&mut self, priority: Priority) {
        (self.silence_limit, self.resumed) = (2 * ADVERTISE_TICKS, Some((priority, RESUME_TICKS)));
    }

    /// Follows the advertisement of a holder whose netd is about to restart.
    pub(super) fn await_restart(&mut self) {
        self.silence_limit = RESTART_TICKS;
    }

    pub(super) fn is_holder(&self) -> bool {
        matches!(self.state, State::Holder { .. })
    }

    pub(super) fn set_priority(&mut self, priority: Priority) {
        self.resumed.take_if(|_| priority > Priority::Disconnected);
        self.own.priority = self.resumed.map_or(priority, |(before, _)| before.max(priority));
    }

    pub(super) fn on_advertisement(&mut self, sender: Mac, priority: Priority) {
        let heard = Rank { priority, weight: weight(sender, self.address) };
        // Some switches send a broadcast back.
        if heard.weight == self.own.weight {
            return;
        }
        (self.silence_limit, self.resumed) = (SILENCE_TICKS, None);
        match &mut self.state {
            State::Holder { .. } if heard > self.own => self.state = State::Yielding { to: heard },
            State::Holder { undisputed, .. } => *undisputed = 0,
            State::Standby { holder, silent, .. } => {
                let is_overdue = *silent > 2 * ADVERTISE_TICKS;
                if is_overdue || holder.is_none_or(|known| known.weight == heard.weight || known < heard) {
                    (*holder, *silent) = (Some(heard), 0);
                }
            }
            State::Yielding { .. } => {}
        }
    }

    pub(super) fn on_tick(&mut self) -> Output {
        self.resumed = self.resumed.and_then(|(priority, ticks)| Some((priority, ticks.checked_sub(1)?)));
        let (priority, delay) = (self.own.priority, self.delay_ticks());
        match &mut self.state {
            State::Standby { holder, silent, better } => {
                *silent = silent.saturating_add(1);
                let worse = holder.filter(|holder| holder.priority < priority);
                *better = if worse.is_some() { *better + 1 } else { 0 };
                let is_vacant = *silent > self.silence_limit + delay && priority != Priority::Ineligible;
                if is_vacant || worse.is_some_and(|holder| *better > holder.priority.grace_ticks() + delay) {
                    let is_served = !is_vacant && worse.is_some_and(|holder| holder.priority >= Priority::ShuttingDown);
                    let contest = if is_served { CONTEST_TICKS } else { 0 };
                    self.state = State::Holder { undisputed: 0, ineligible: 0, contest };
                    return self.on_tick();
                }
                Output::default()
            }
            State::Holder { contest, .. } if *contest > 0 => {
                *contest -= 1;
                Output { advertise: Some(priority), urgent: true, announce: false }
            }
            State::Holder { undisputed, ineligible, .. } => {
                *ineligible = if priority == Priority::Ineligible { *ineligible + 1 } else { 0 };
                if *ineligible > HANDOVER_TICKS {
                    self.state = State::Standby { holder: None, silent: 0, better: 0 };
                    return Output::default();
                }
                let age = *undisputed;
                *undisputed = age.wrapping_add(1);
                let is_due = age.is_multiple_of(ANNOUNCE_TICKS) || ANNOUNCE_AT.contains(&age);
                Output { advertise: Some(priority), urgent: age == 0, announce: is_due && *ineligible == 0 }
            }
            State::Yielding { to } => {
                self.state = State::Standby { holder: Some(*to), silent: 0, better: 0 };
                Output { advertise: Some(Priority::Ineligible), urgent: true, announce: false }
            }
        }
    }

    /// The candidate that would win a conflict goes first.
    fn delay_ticks(&self) -> u32 {
        let by_weight = !self.own.weight / (u64::MAX / SPREAD_TICKS + 1);
        let by_priority = if self.own.priority == Priority::Ready { 0 } else { SPREAD_TICKS + 1 };
        (by_weight + by_priority) as u32
    }
}
