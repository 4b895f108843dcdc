//! Adapts the Pods and claims of workloads that an earlier release stored, and reports what they lose.

use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use trellis_apiserver::admission::{IgnoredFields, adapt_grandfathered, stored};
use trellis_model::names::event_name;
use trellis_store::Store;

use super::{EventRecord, Write};

const REASON: &str = "FieldsIgnored";

/// Returns the warning to commit with `writes`, which belong to one workload. Unlike the recorder's Events, it cannot
/// get lost.
pub(super) fn adapt(store: &Store, controller: &'static str, writes: &mut [Write], now: Timestamp) -> Option<Event> {
    let mut ignored = None;
    for write in writes {
        if let Write::Create(object) = write {
            ignored = adapt_grandfathered(store, object).or(ignored);
        }
    }
    let IgnoredFields { workload, warning, .. } = ignored?;
    let name = event_name(workload.name.as_deref()?, workload.uid.as_deref()?);
    let earlier = stored::<Event>(store, workload.namespace.as_deref()?, &name).ok().flatten().unwrap_or_default();
    let namespace = workload.namespace.clone();
    let record =
        EventRecord { about: workload, warning: true, reason: REASON, message: warning, component: controller };
    Some(Event {
        count: Some(earlier.count.unwrap_or(0).saturating_add(1)),
        first_timestamp: earlier.first_timestamp.or(Some(Time(now))),
        ..record.into_event(name, namespace, Time(now))
    })
}
