//! Event objects are kept for an hour, and only so many of them: the oldest go first.
//!
//! Their times are wall times by nature. Cost: O(Events removed · log Events).

use std::time::Duration;

use trellis_model::Resource;

use crate::reconcile::cache::metadata::EventOrder;
use crate::reconcile::{Cache, Change, Context, Controller, Now, ObjectKey, Plan, Priority, Watch, Write};

/// Kubernetes' default `--event-ttl`.
pub(crate) const EVENT_TTL: Duration = Duration::from_secs(3_600);
/// About 10 MB: a control plane is to fit 50.
pub(crate) const MAX_EVENTS: usize = 10_000;
/// How often it looks, whatever their age: no clock tells when there are too many. Not more often, so
/// that removals come in batches.
const EVERY: Duration = Duration::from_secs(10);
/// Events removed in one transaction.
const BURST: usize = 500;

/// Deletes old Events.
#[derive(Debug)]
pub(crate) struct EventRetention {
    /// How long Events are kept.
    pub ttl: Duration,
    /// How many are kept.
    pub max: usize,
}

/// The only reconcile key.
fn all_events() -> ObjectKey {
    ObjectKey::new(Resource::Event, "", "")
}

impl Controller for EventRetention {
    fn name(&self) -> &'static str {
        "event-retention"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::metadata(Resource::Event)]
    }

    fn priority(&self) -> Priority {
        Priority::Background
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        cx.enqueue(all_events());
    }

    fn observe(&mut self, _: &Change, cx: &mut Context<'_>) {
        if has_burst(cx.cache, self.max) {
            cx.enqueue(all_events());
        }
    }

    fn reconcile(&mut self, _: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        plan(cx.cache, self.ttl, self.max, cx.now).splittable()
    }
}

/// Whether there are so many Events above the limit that they go at once, rather than at the next look: whoever writes
/// thousands a second would fill every member's memory until then.
pub(crate) fn has_burst(cache: &Cache, max: usize) -> bool {
    cache.metadata().events.len() >= max.saturating_add(BURST)
}

/// Plans the removal of Events that are too old or too many.
pub fn plan(cache: &Cache, ttl: Duration, max: usize, now: &Now) -> Plan {
    let mut plan = Plan::default();
    let ttl = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
    let horizon = now.wall.as_second().saturating_sub(ttl);
    let excess = cache.metadata().events.len().saturating_sub(max);
    let events = &cache.metadata().events;
    // Who writes them says when: those that are told to be of later would stay, and drive out the others.
    let later = now.wall.as_second().saturating_add(ttl);
    let is_due = |(i, (at, _)): &(usize, &EventOrder)| *at <= later && (*i < excess || *at <= horizon);
    let old = events.iter().enumerate().take_while(is_due).map(|(_, event)| event);
    let early = events.iter().rev().take_while(|(at, _)| *at > later);
    for (_, key) in early.chain(old).take(BURST) {
        plan.writes.push(Write::Delete { key: key.clone(), uid: String::new(), revision: None });
    }
    if plan.writes.len() == BURST {
        plan.requeue(now.mono);
    }
    plan.requeue(now.mono + EVERY);
    plan
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use crate::simulation::{World, object};

    #[test]
    fn far_too_many_are_not_left_until_the_next_look() {
        let mut w = World::new();
        let event = |i: usize| {
            object(serde_json::json!({
                "apiVersion": "v1", "kind": "Event", "metadata": {"namespace": "default", "name": format!("e{i}")},
                "involvedObject": {},
            }))
        };
        (0..BURST + 9).for_each(|i| drop(w.create(event(i))));
        assert!(!has_burst(&w.cache, 10));
        w.create(event(BURST + 9));
        assert!(has_burst(&w.cache, 10));
    }

    #[test]
    fn the_old_and_the_too_many_go_oldest_first() {
        let mut w = World::new();
        let now = w.now();
        for (name, age) in [("a", 4_000), ("b", 3_000), ("c", 2_000), ("d", 0)] {
            let at = now.wall - k8s_openapi::jiff::SignedDuration::from_secs(age);
            w.create(object(serde_json::json!({
                "apiVersion": "v1", "kind": "Event", "metadata": {"namespace": "default", "name": name},
                "involvedObject": {}, "lastTimestamp": at.to_string(),
            })));
        }
        let names = |p: &Plan| p.writes.iter().map(|w| w.key().name.to_string()).collect::<Vec<_>>();
        assert_eq!(names(&plan(&w.cache, EVENT_TTL, 10, &now)), ["a"]);
        let few = plan(&w.cache, EVENT_TTL, 2, &now);
        assert_eq!(names(&few), ["a", "b"]);
        assert!(few.requeue_at.is_some());
        let before = Now { wall: now.wall - k8s_openapi::jiff::SignedDuration::from_secs(6_000), ..now };
        assert_eq!(names(&plan(&w.cache, EVENT_TTL, 10, &before)), ["d", "c"], "they are of more than an hour later");
        let young = plan(&w.cache, EVENT_TTL * 2, 10, &now);
        assert_eq!((names(&young), young.requeue_at), (vec![], Some(now.mono + EVERY)), "soon there may be too many");
    }
}
