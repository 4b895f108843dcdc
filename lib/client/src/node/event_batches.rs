//! Chooses which new Events are sent together, so that they share a network write and a round of replication.
//!
//! They travel in the connection's one stream of writes, in which each is accepted or refused on its own.
use std::collections::HashSet;
use trellis_model::k8s_openapi::api::core::v1::Event;

/// Takes up to `limit` of the oldest Events. A warning is its object's last in a batch: a member need not store
/// concurrent writes in order, and `trellis why` orders an object's warnings by revision.
pub(crate) fn take(unsent: &mut Vec<Event>, limit: usize) -> Vec<Event> {
    let mut warned = HashSet::new();
    let may_join = |event: &mut Event| match event.type_.as_deref() {
        Some("Warning") => warned.insert(event.involved_object.uid.clone()),
        _ => !warned.contains(&event.involved_object.uid),
    };
    unsent.extract_if(.., may_join).take(limit).collect()
}

/// Puts back a batch's failed Events and returns the oldest to be dropped, so an outage costs one Event per timeout.
pub(crate) fn requeue(unsent: &mut Vec<Event>, failed: Vec<Event>) -> Option<Event> {
    let mut failed = failed.into_iter();
    let dropped = failed.next();
    unsent.splice(..0, failed);
    dropped
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first letter of each name is the Event's object, and a warning's ends with `!`.
    fn events(names: &str) -> Vec<Event> {
        let event = |name: &str| {
            let mut event = Event::default();
            event.metadata.name = Some(name.into());
            event.involved_object.uid = Some(name[..1].into());
            event.type_ = Some(if name.ends_with('!') { "Warning" } else { "Normal" }.into());
            event
        };
        names.split_whitespace().map(event).collect()
    }

    #[test]
    fn batches_are_bounded_and_keep_the_order_of_each_object() {
        for (limit, batches) in
            [(1, "a1,a2,b1!,b2,a3,b3!,b4!,"), (4, "a1 a2 b1! a3,b2 b3!,b4!,"), (3, "a1 a2 b1!,b2 a3 b3!,b4!,")]
        {
            let mut unsent = events("a1 a2 b1! b2 a3 b3! b4!");
            for batch in batches.split(',') {
                assert_eq!(take(&mut unsent, limit), events(batch), "limit {limit}");
            }
        }
    }

    #[test]
    fn a_failed_batch_loses_one_event_and_the_others_go_first() {
        let mut unsent = events("a1 b1! b2 c1");
        let failed = take(&mut unsent, 8);
        assert_eq!(requeue(&mut unsent, failed), events("a1").pop());
        assert_eq!(requeue(&mut unsent, Vec::new()), None);
        assert_eq!(unsent, events("b1! c1 b2"));
    }
}
