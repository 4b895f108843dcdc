//! What a reconcile returns: the writes of one transaction, its Events, and when to requeue.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Event, EventSource, Node, ObjectReference, Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use trellis_apiserver::admission::copy_topology_labels;
use trellis_model::{AnyObject, Resource, conditions};
use trellis_store::{MAX_OBJECT_BYTES, MAX_TRANSACTION_BYTES};

use super::{Cached, Item, ObjectKey};

/// Of an Event's message, as in Kubernetes.
pub(super) const MAX_MESSAGE_BYTES: usize = 1_024;

/// One write of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub enum Write {
    /// A new object; refused when the name is taken. Admission completes it.
    Create(AnyObject),
    /// An Event, in place of whatever has its name: written once or counted up.
    Record(AnyObject),
    /// A whole object in place of the one at `revision`.
    Update {
        /// The new version.
        object: AnyObject,
        /// The version it was made from.
        revision: u64,
    },
    /// Gives a Pod its node, the node's topology labels and `PodScheduled=True`.
    Bind {
        /// The Pod.
        key: ObjectKey,
        /// The version that was scheduled.
        revision: u64,
        /// The value of `spec.nodeName`.
        node_name: String,
        /// The source of the labels.
        node: Option<Arc<Item<Node>>>,
        /// The condition's transition time.
        time: Time,
    },
    /// Removes the object with this uid.
    Delete {
        /// Which.
        key: ObjectKey,
        /// Its uid, so that a newer object of the name is spared.
        uid: String,
        /// Only at this revision.
        revision: Option<u64>,
    },
    /// Marks an object with finalizers as terminating, and removes one without.
    Terminate {
        /// Which.
        key: ObjectKey,
        /// The version it is made from.
        revision: u64,
        /// It stays until its dependents are gone.
        foreground: bool,
    },
    /// Changes nothing; the transaction fails unless the object is at this revision.
    Check {
        /// Which.
        key: ObjectKey,
        /// At which revision.
        revision: u64,
    },
    /// Raises a counter of the system keyspace to `to`, unless it is above `above` already.
    Raise {
        /// The object that it is raised for.
        key: ObjectKey,
        /// The counter's key.
        counter: String,
        /// What it must be above.
        above: u64,
        /// What it becomes.
        to: u64,
    },
    /// Edits metadata of an object that is not decoded here.
    EditMeta {
        /// Which.
        key: ObjectKey,
        /// The version it is made from.
        revision: u64,
        /// What changes.
        edit: MetaEdit,
    },
    /// Writes an object again as it is, so that beside it stands what this version keeps there.
    Reindex {
        /// Which.
        key: ObjectKey,
        /// Its version.
        revision: u64,
    },
}

/// What [`Write::Bind`] changes outside of the spec.
pub(crate) fn mark_scheduled(pod: &mut Pod, node: Option<&Item<Node>>, time: &Time) {
    if let Some(node) = node {
        copy_topology_labels(&node.object, pod);
    }
    let (type_, observed_generation) = ("PodScheduled".to_owned(), pod.metadata.generation);
    let scheduled = PodCondition { type_, status: "True".to_owned(), observed_generation, ..PodCondition::default() };
    let status = pod.status.get_or_insert_default();
    status.nominated_node_name = None;
    conditions::set(&mut status.conditions, scheduled, time.clone());
}

/// An edit of metadata alone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetaEdit {
    /// Uids of owners whose references go.
    pub drop_owners: Vec<String>,
    /// A finalizer that goes; with the last one of a deleted object the object goes too.
    pub drop_finalizer: Option<String>,
}

/// Bytes of objects that one transaction of controllers holds: half of what the store takes, since
/// the keys that objects are found by come beside them.
pub const TRANSACTION_BYTES: usize = MAX_TRANSACTION_BYTES / 2;

impl Write {
    /// Bytes of JSON that it puts into a transaction, as far as it is known here: edits of objects
    /// that are not decoded count for nothing.
    pub fn size(&self) -> usize {
        match self {
            Write::Create(o) | Write::Record(o) | Write::Update { object: o, .. } => o.encode().len(),
            Write::Delete { .. }
            | Write::Bind { .. }
            | Write::Terminate { .. }
            | Write::Check { .. }
            | Write::Raise { .. }
            | Write::EditMeta { .. }
            | Write::Reindex { .. } => 0,
        }
    }

    /// Whether it must stay in every part of a plan that is split.
    pub fn is_check(&self) -> bool {
        matches!(self, Write::Check { .. } | Write::Raise { .. })
    }

    /// The object concerned.
    pub fn key(&self) -> ObjectKey {
        match self {
            Write::Create(o) | Write::Record(o) | Write::Update { object: o, .. } => ObjectKey::of(o.kind(), o.meta()),
            Write::Delete { key, .. }
            | Write::Bind { key, .. }
            | Write::Terminate { key, .. }
            | Write::Check { key, .. }
            | Write::Raise { key, .. }
            | Write::EditMeta { key, .. }
            | Write::Reindex { key, .. } => key.clone(),
        }
    }
}

/// An Event to record.
#[derive(Debug, Clone, PartialEq)]
pub struct EventRecord {
    /// What it is about.
    pub about: ObjectReference,
    /// Warning or Normal.
    pub warning: bool,
    /// CamelCase reason.
    pub reason: &'static str,
    /// The human-readable message.
    pub message: String,
    /// The component that says it, `deployment-controller`.
    pub component: &'static str,
}

impl EventRecord {
    /// A Normal event about the object with this metadata.
    pub fn new(
        kind: Resource,
        meta: &ObjectMeta,
        component: &'static str,
        reason: &'static str,
        message: String,
    ) -> Self {
        let about = ObjectReference {
            api_version: Some(kind.api_version().to_owned()),
            kind: Some(kind.name().to_owned()),
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            ..ObjectReference::default()
        };
        Self { about, warning: false, reason, message, component }
    }

    /// The object that it is about.
    fn key(&self) -> Option<ObjectKey> {
        let text = |t: &Option<String>| t.clone().unwrap_or_default();
        let kind = Resource::ALL.iter().copied().find(|k| Some(k.name()) == self.about.kind.as_deref())?;
        Some(ObjectKey::new(kind, text(&self.about.namespace), text(&self.about.name)))
    }

    /// The same as a warning.
    pub fn warning(mut self) -> Self {
        self.warning = true;
        self
    }

    /// The Event for its first occurrence, with the message cut to the length that Kubernetes allows.
    pub fn into_event(mut self, name: String, namespace: Option<String>, time: Time) -> Event {
        self.message.truncate(self.message.floor_char_boundary(MAX_MESSAGE_BYTES));
        Event {
            metadata: ObjectMeta { name: Some(name), namespace, ..ObjectMeta::default() },
            involved_object: self.about,
            reason: Some(self.reason.to_owned()),
            message: Some(self.message),
            type_: Some(if self.warning { "Warning" } else { "Normal" }.to_owned()),
            count: Some(1),
            first_timestamp: Some(time.clone()),
            last_timestamp: Some(time),
            source: Some(EventSource { component: Some(self.component.to_owned()), host: None }),
            reporting_component: Some(self.component.to_owned()),
            ..Event::default()
        }
    }
}

/// The result of a reconcile. It is committed atomically unless it is [`Plan::splittable`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// The transaction; empty if there is nothing to do.
    pub writes: Vec<Write>,
    /// Recorded once the transaction is committed.
    pub events: Vec<EventRecord>,
    /// When to reconcile the key again even if nothing changes.
    pub requeue_at: Option<Instant>,
    /// Each write is valid without the later ones, so the engine may commit a prefix and reconcile again.
    pub splittable: bool,
}

impl Plan {
    /// An atomic plan.
    pub fn new(writes: impl IntoIterator<Item = Write>) -> Self {
        Self { writes: writes.into_iter().collect(), ..Self::default() }
    }

    /// Allows the engine to commit only a prefix of the writes, with all checks.
    #[must_use]
    pub fn splittable(self) -> Self {
        Self { splittable: true, ..self }
    }

    /// Keeps the writes that fit into `count` and `bytes` (at least one) and all checks. Drops the Events that are about,
    /// or name, an object whose write is dropped.
    pub fn truncate(&mut self, count: usize, bytes: usize) {
        // So few always fit, whatever they are.
        if self.writes.len() <= count.min(bytes / MAX_OBJECT_BYTES) {
            return;
        }
        let end = fitting_prefix(&mut self.writes, count, bytes);
        let rest = self.writes.split_off(end);
        let (checks, dropped): (Vec<_>, Vec<_>) = rest.into_iter().partition(Write::is_check);
        self.writes.extend(checks);
        let out: std::collections::BTreeSet<ObjectKey> = dropped.iter().map(Write::key).collect();
        if !out.is_empty() {
            let names: std::collections::BTreeSet<&str> = out.iter().map(|key| &*key.name).collect();
            self.events.retain(|event| {
                event.key().is_none_or(|key| !out.contains(&key))
                    && !event.message.split([' ', ',']).any(|word| names.contains(word))
            });
        }
    }

    /// Requeues the key at `at`, unless an earlier time is set.
    pub fn requeue(&mut self, at: Instant) {
        self.requeue_at = Some(self.requeue_at.map_or(at, |t| t.min(at)));
    }
}

/// The index of the first write that does not fit. It leaves the writes as they were.
fn fitting_prefix(writes: &mut [Write], count: usize, bytes: usize) -> usize {
    let (mut kept, mut used, mut size) = (0, 0, 0);
    for index in 0..writes.len() {
        let (before, [write, ..]) = writes.split_at_mut(index) else { break };
        if write.is_check() {
            continue;
        }
        if !before.last_mut().is_some_and(|previous| are_replicas(previous, write)) {
            size = write.size();
        }
        used += size;
        if kept > 0 && (kept >= count || used > bytes) {
            return index;
        }
        kept += 1;
    }
    writes.len()
}

/// Whether two creations differ only in their names, which are equally long. Comparing is much cheaper than encoding.
fn are_replicas(a: &mut Write, b: &mut Write) -> bool {
    let (Write::Create(a), Write::Create(b)) = (a, b) else { return false };
    if a.name().len() != b.name().len() {
        return false;
    }
    let names = (a.meta_mut().name.take(), b.meta_mut().name.take());
    let equal = a == b;
    (a.meta_mut().name, b.meta_mut().name) = names;
    equal
}

impl<T: Cached> Item<T> {
    /// The write that replaces this version with `object`, status included.
    pub fn update(&self, object: T::Object) -> Write {
        Write::Update { object: object.into(), revision: self.revision }
    }
    /// The write that fails its transaction if this version is no longer current.
    pub fn check(&self) -> Write {
        Write::Check { key: self.key(), revision: self.revision }
    }
    /// The write that deletes this version, honouring finalizers. It gives a Pod no grace period.
    pub fn delete(&self) -> Write {
        Write::Terminate { key: self.key(), revision: self.revision, foreground: false }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    fn create(name: &str, bytes: usize) -> Write {
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        let data = Some([("k".to_owned(), "v".repeat(bytes))].into());
        Write::Create(ConfigMap { metadata, data, ..ConfigMap::default() }.into())
    }

    #[test]
    fn a_plan_is_truncated_at_the_exact_size_and_keeps_its_checks() {
        let check = [Write::Check { key: ObjectKey::new(Resource::Namespace, "", "n"), revision: 1 }];
        let creates = [create("a", 9), create("b", 9), create("cc", 9), create("dd", 900), create("ee", 900)];
        let first = |count: usize| [&check[..], &creates[..count], &check[..]].concat();
        let truncated = |count, bytes| {
            let mut plan = Plan::new(first(creates.len()));
            plan.truncate(count, bytes);
            plan.writes
        };
        for count in 1..=creates.len() {
            let bytes: usize = creates[..count].iter().map(Write::size).sum();
            assert_eq!(truncated(100, bytes), first(count));
            assert_eq!(truncated(100, bytes - 1), first((count - 1).max(1)));
            assert_eq!(truncated(count, TRANSACTION_BYTES), first(count));
        }
    }
}
