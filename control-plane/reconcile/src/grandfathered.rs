//! Adapts the Pods and claims of workloads that an earlier release stored, and reports what they lose.

use k8s_openapi::api::core::v1::{Event, EventSource};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use trellis_apiserver::admission::{IgnoredFields, adapt_grandfathered, stored};
use trellis_model::names::event_name;
use trellis_store::Store;

use super::Write;
use super::recorder::MAX_MESSAGE_BYTES;

const REASON: &str = "FieldsIgnored";

/// Returns the warning to commit with `writes`, which belong to one workload. Unlike the recorder's Events, it cannot
/// get lost.
pub(super) fn adapt(store: &Store, controller: &str, writes: &mut [Write], now: Timestamp) -> Option<Event> {
    let mut ignored = None;
    for write in writes {
        if let Write::Create(object) = write {
            ignored = adapt_grandfathered(store, object).or(ignored);
        }
    }
    let IgnoredFields { workload, mut warning, .. } = ignored?;
    warning.truncate(warning.floor_char_boundary(MAX_MESSAGE_BYTES));
    let name = event_name(workload.name.as_deref()?, workload.uid.as_deref()?);
    let earlier = stored::<Event>(store, workload.namespace.as_deref()?, &name).ok().flatten().unwrap_or_default();
    Some(Event {
        metadata: ObjectMeta { name: Some(name), namespace: workload.namespace.clone(), ..ObjectMeta::default() },
        involved_object: workload,
        reason: Some(REASON.to_owned()),
        message: Some(warning),
        type_: Some("Warning".to_owned()),
        count: Some(earlier.count.unwrap_or(0).saturating_add(1)),
        first_timestamp: earlier.first_timestamp.or(Some(Time(now))),
        last_timestamp: Some(Time(now)),
        source: Some(EventSource { component: Some(controller.to_owned()), host: None }),
        reporting_component: Some(controller.to_owned()),
        ..Event::default()
    })
}
