//! The event recorder: repeated Events are counted in one object, and a flood is dropped instead of queued.
//!
//! Best effort by design: an Event that cannot be written is lost, and nothing waits for it.

use std::collections::{HashMap, VecDeque};

use k8s_openapi::api::core::v1::Event;
use trellis_model::names::event_name;
use trellis_model::{AnyObject, Resource};

use crate::plan::MAX_MESSAGE_BYTES;
use crate::{EventRecord, Now, ObjectKey, Write};

/// Events that wait to be written; more are dropped and counted.
const MAX_PENDING: usize = 4_096;
/// Distinct Events remembered for counting.
const MAX_REMEMBERED: usize = 2_048;
/// Events in one transaction: a few hundred bytes each.
/// Admission limits an Event to 8 KiB, so they always fit.
const BATCH: usize = 200;

type DedupKey = (String, String, &'static str, String);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    pending: VecDeque<EventRecord>,
    remembered: HashMap<DedupKey, Event>,
    order: VecDeque<DedupKey>,
    dropped: u64,
    sequence: u64,
    /// Makes names of this leader's Events differ from any other's.
    prefix: String,
}

impl Recorder {
    /// A recorder whose Events' names carry `prefix` (a term, hex).
    pub fn new(prefix: String) -> Self {
        Self { prefix, ..Self::default() }
    }

    /// Queues Events for the next batch.
    pub fn record(&mut self, events: impl IntoIterator<Item = EventRecord>) {
        for event in events {
            if self.pending.len() >= MAX_PENDING {
                self.dropped += 1;
                continue;
            }
            self.pending.push_back(event);
        }
    }

    /// Whether something waits to be written.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// The next transaction of Events; its writes are independent of each other. `namespaces`
    /// says whether Events may still be made in a namespace.
    pub fn batch(&mut self, now: &Now, namespaces: impl Fn(&str) -> bool) -> Vec<Write> {
        let mut writes: Vec<Write> = Vec::new();
        let mut seen: std::collections::HashSet<ObjectKey> = std::collections::HashSet::new();
        while writes.len() < BATCH
            && let Some(record) = self.pending.pop_front()
        {
            let namespace =
                record.about.namespace.clone().filter(|n| !n.is_empty()).unwrap_or_else(|| "default".into());
            if !namespaces(&namespace) {
                continue;
            }
            let event = self.event(record, namespace, now);
            let object = AnyObject::Event(Box::new(event));
            let key = ObjectKey::of(Resource::Event, object.meta());
            if seen.insert(key) {
                writes.push(Write::Record(object));
            }
        }
        writes
    }

    fn event(&mut self, mut record: EventRecord, namespace: String, now: &Now) -> Event {
        record.message.truncate(record.message.floor_char_boundary(MAX_MESSAGE_BYTES));
        let text = |o: &Option<String>| o.clone().unwrap_or_default();
        let same = (text(&record.about.uid), text(&record.about.name), record.reason, record.message.clone());
        if let Some(known) = self.remembered.get_mut(&same) {
            known.count = Some(known.count.unwrap_or(1) + 1);
            known.last_timestamp = Some(now.time());
            return known.clone();
        }
        self.sequence += 1;
        // Clients order the Events of one second by name, and Scheduled must precede those of the node.
        let suffix = format!("0{}{:05x}", self.prefix, self.sequence);
        // The name of a ClusterRole, for example, is not valid in an Event's, which would fail the whole batch.
        let mut subject = text(&record.about.name);
        if !trellis_model::names::check_dns1123_subdomain(&subject).is_empty() {
            subject = text(&record.about.kind).to_lowercase();
        }
        let event = record.into_event(event_name(&subject, &suffix), Some(namespace), now.time());
        self.remembered.insert(same.clone(), event.clone());
        self.order.push_back(same);
        if self.order.len() > MAX_REMEMBERED
            && let Some(oldest) = self.order.pop_front()
        {
            self.remembered.remove(&oldest);
        }
        event
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use k8s_openapi::api::core::v1::ObjectReference;

    use super::*;

    fn event(name: &str, message: &str) -> EventRecord {
        let about = ObjectReference { name: Some(name.into()), namespace: Some("ns".into()), ..Default::default() };
        EventRecord { about, warning: false, reason: "R", message: message.into(), component: "c" }
    }

    fn count(w: &Write) -> i32 {
        match w {
            Write::Record(AnyObject::Event(e)) => e.count.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn names_sort_before_those_of_nodes_in_any_term() {
        let name = Recorder::new("f".into()).event(event("a", "x"), "ns".into(), &Now::read()).metadata.name;
        let nanoseconds = std::time::UNIX_EPOCH.elapsed().unwrap().as_nanos();
        assert!(name.unwrap() < event_name("a", &format!("{nanoseconds:x}")));
    }

    #[test]
    fn equal_events_are_counted_and_a_flood_is_dropped() {
        let mut r = Recorder::new("1".into());
        let now = Now::read();
        r.record([event("a", "x"), event("b", "x")]);
        let first = r.batch(&now, |_| true);
        assert_eq!(first.len(), 2);
        r.record([event("a", "x")]);
        let second = r.batch(&now, |_| true);
        assert_eq!(count(&second[0]), 2);
        assert_eq!(second[0].key(), first[0].key());
        r.record((0..MAX_PENDING + 7).map(|i| event("a", &i.to_string())));
        assert_eq!(r.dropped, 7);
        r.record([event("z", "gone")]);
        while !r.is_empty() {
            assert!(r.batch(&now, |_| false).is_empty());
        }
    }
}
