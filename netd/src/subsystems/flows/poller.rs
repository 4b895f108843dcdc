//! Reads the counters and the open connections of one family, and keeps their history.

use std::time::{Duration, Instant};

use trellis_proto::api::{FlowOverflow, FlowReportRequest};

use super::counters::Counters;
use super::history::{History, Ranked, has_ports};
use super::{Node, RETENTION};
use crate::kernel::KernelError;
use crate::kernel::conntrack::Conntrack;
use crate::kernel::family::Address;
use crate::kernel::table::{Counter, Table};
use crate::subsystems::policy::Outcome;
use crate::subsystems::policy::recording::{self, Detail};

/// Listing connections is expensive, so the next list waits this many times as long as the last one took.
const LIST_BACKOFF_FACTOR: u32 = 10;

/// The contents of one set.
pub(super) struct Reading {
    outcome: Outcome,
    detail: Detail,
    read_at: Instant,
    counters: Vec<Counter>,
}

/// What the families add to a report.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) flows: Vec<Ranked>,
    pub(super) allowed_overflow: FlowOverflow,
    pub(super) denied_overflow: FlowOverflow,
}

#[derive(Debug)]
pub(super) struct Poller<A: Address> {
    table: Table<A>,
    counters: Counters,
    allowed: History<A>,
    denied: History<A>,
    /// The tracked connections, and when they may be listed again.
    open: Option<(History<A>, Instant)>,
}

impl<A: Address> Poller<A> {
    /// `table` is the policy table.
    pub(super) fn new(table: Table<A>) -> Self {
        Self {
            table,
            counters: Counters::default(),
            allowed: History::default(),
            denied: History::default(),
            open: None,
        }
    }

    pub(super) fn read(&mut self) -> Result<Vec<Reading>, KernelError> {
        let mut readings = Vec::new();
        for outcome in Outcome::BOTH {
            for detail in Detail::ALL {
                let read_at = Instant::now();
                let counters = self.table.counters(detail.set(outcome))?;
                readings.push(Reading { outcome, detail, read_at, counters });
            }
        }
        Ok(readings)
    }

    pub(super) fn record(&mut self, readings: Vec<Reading>, node: &Node) {
        for Reading { outcome, detail, read_at, counters } in readings {
            let history = if outcome == Outcome::Allowed { &mut self.allowed } else { &mut self.denied };
            for counter in counters {
                let connection = recording::connection(&counter.key);
                let Some((packets, at)) = self.counters.increment(detail.set(outcome), counter, read_at) else {
                    continue;
                };
                if detail != Detail::Port && connection.is_none_or(|connection| has_ports(connection.protocol)) {
                    history.count_overflow(packets, at);
                }
                if let Some(key) = connection.and_then(|connection| node.key(connection)) {
                    history.add(key, packets, at);
                }
            }
        }
        let now = Instant::now();
        self.counters.expire(now);
        self.open.take_if(|(_, until)| *until <= now);
        for history in [&mut self.allowed, &mut self.denied] {
            history.trim(now, |lease| node.leases.contains(lease));
        }
    }

    fn list_open(&mut self, node: &Node, conntrack: &mut Conntrack) -> Result<(), KernelError> {
        let (mut open, began) = (History::default(), Instant::now());
        for key in conntrack.list_of()?.into_iter().filter_map(|tracked| node.key(tracked.connection)) {
            open.add(key, 0, began);
        }
        open.trim(began, |_| true);
        self.open = Some((open, began + began.elapsed() * LIST_BACKOFF_FACTOR));
        Ok(())
    }

    pub(super) fn report(
        &mut self,
        node: &Node,
        conntrack: &mut Conntrack,
        request: FlowReportRequest,
        window: Duration,
        found: &mut Findings,
    ) -> Result<(), KernelError> {
        let wants_open = request.include_open && !request.denied_only;
        if wants_open && self.open.is_none() {
            self.list_open(node, conntrack)?;
        }
        let now = Instant::now();
        found.flows.extend(self.denied.report(Outcome::Denied, now, window));
        add(&mut found.denied_overflow, self.denied.overflow(now, window));
        add(&mut found.allowed_overflow, self.allowed.overflow(now, window));
        if !request.denied_only {
            found.flows.extend(self.allowed.report(Outcome::Allowed, now, window));
        }
        if wants_open && let Some((open, _)) = &self.open {
            found.flows.extend(open.report(Outcome::Allowed, now, RETENTION));
            found.allowed_overflow.evicted += open.overflow(now, RETENTION).evicted;
        }
        Ok(())
    }
}

fn add(total: &mut FlowOverflow, more: FlowOverflow) {
    total.packets += more.packets;
    total.evicted += more.evicted;
}
