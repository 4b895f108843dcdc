//! The Events of the nodes and of the application during the test.

use std::collections::BTreeSet;

use trellis_model::k8s_openapi::api::core::v1;

use super::Origin;
use crate::{
    history::History,
    objects::{Workload, text},
    record::Event,
};

/// Beyond this, the latest Normal Events are dropped first.
const MAX_EVENTS: usize = 2000;
const MAX_MESSAGE_CHARACTERS: usize = 1024;

pub(crate) fn select(
    all: &[v1::Event],
    application: &BTreeSet<Workload>,
    history: &History,
    origin: Origin,
) -> Vec<Event> {
    let is_relevant = |object: &v1::ObjectReference| {
        let (kind, namespace, name) = (text(&object.kind), text(&object.namespace), text(&object.name));
        match (kind, history.pods.get(text(&object.uid))) {
            ("Node", _) => true,
            (_, Some(pod)) => application.contains(&pod.workload),
            // Its ReplicaSets and claims have its name in theirs.
            _ => application.iter().any(|workload| workload.namespace == namespace && name.contains(&workload.name)),
        }
    };
    let relevant = all.iter().filter(|event| is_relevant(&event.involved_object));
    let mut events: Vec<Event> = relevant.filter_map(|event| convert(event, origin)).collect();
    events.sort_by(|a, b| b.warning.cmp(&a.warning).then(a.at.total_cmp(&b.at)));
    events.truncate(MAX_EVENTS);
    events.sort_by(|a, b| a.at.total_cmp(&b.at));
    events
}

/// `None` for an Event from before the test.
fn convert(event: &v1::Event, origin: Origin) -> Option<Event> {
    let series = event.series.as_ref();
    let times = [
        series.and_then(|series| series.last_observed_time.as_ref()).map(|time| time.0),
        event.last_timestamp.as_ref().map(|time| time.0),
        event.event_time.as_ref().map(|time| time.0),
        event.metadata.creation_timestamp.as_ref().map(|time| time.0),
    ];
    let at = origin.seconds(times.into_iter().flatten().next()?);
    // An Event of the first second may have been rounded down to before the start.
    if at <= -1.0 {
        return None;
    }
    let object = &event.involved_object;
    let (kind, name) = (text(&object.kind), text(&object.name));
    Some(Event {
        at: at.max(0.0),
        warning: text(&event.type_) == "Warning",
        object: match text(&object.namespace) {
            "" => format!("{kind} {name}"),
            namespace => format!("{kind} {namespace}/{name}"),
        },
        reason: text(&event.reason).to_owned(),
        message: text(&event.message).chars().take(MAX_MESSAGE_CHARACTERS).collect(),
        count: series
            .and_then(|series| series.count)
            .or(event.count)
            .and_then(|count| count.try_into().ok())
            .unwrap_or(1),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::objects::fixtures::{any, pod, typed};

    #[test]
    fn only_events_of_the_nodes_and_the_application_during_the_test_are_kept() {
        let mut history = History::default();
        history.update(any(&pod("a", "n1")), 0.0);
        history.remove(&any(&pod("a", "n1")), 1.0);
        let event = |kind: &str, namespace: &str, name: &str, second: u32| {
            json!({"involvedObject": {"kind": kind, "namespace": namespace, "name": name, "uid": name},
                "lastTimestamp": format!("2026-01-01T00:00:{second:02}Z")})
        };
        let all = [
            event("Pod", "default", "a", 14),
            event("Pod", "default", "a", 5),
            event("Node", "", "n1", 12),
            event("ReplicaSet", "default", "web-abc", 13),
            event("Deployment", "default", "unrelated", 13),
        ];
        let application = [Workload::new("Deployment", "default", "web")].into();
        let found = select(
            &all.map(|event| typed(&event)),
            &application,
            &history,
            Origin("2026-01-01T00:00:10Z".parse().unwrap()),
        );
        let found: Vec<(f64, &str)> = found.iter().map(|event| (event.at, event.object.as_str())).collect();
        assert_eq!(found, [(2.0, "Node n1"), (3.0, "ReplicaSet default/web-abc"), (4.0, "Pod default/a")]);
    }
}
