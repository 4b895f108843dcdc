//! `metadata.managedFields`: which manager owns which fields, and server-side apply.

use std::fmt;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{FieldsV1, ManagedFieldsEntry, Time};
use serde_json::{Value, json};

use super::field_set::{FieldSet, field_step};
use super::structured::{Difference, ambiguous_item, compare, extract, fields_of, merge, prune};
use crate::Resource;
use crate::apply::{LAST_APPLIED, last_applied, noted_as_in_go};
use crate::canonical::{canonicalize, empty_object};
use crate::schema::Schema;

/// Most conflicts that one error names.
const MAX_CONFLICTS: usize = 500;
/// Most entries for ordinary updates; older ones are merged into one.
const MAX_UPDATERS: usize = 10;
const MERGED_UPDATERS: &str = "ancient-changes";
/// Owns the fields of an object that had no `managedFields` when it was first applied.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// The manager of `kubectl apply --server-side`, which takes over from client-side apply.
const KUBECTL: &str = "kubectl";
const KUBECTL_CLIENT_SIDE: &str = "kubectl-client-side-apply";
/// Keeps the annotation of client-side apply when kubectl's server-side apply takes over.
const KUBECTL_LAST_APPLIED: &str = "kubectl-last-applied";
/// Metadata that no manager owns.
const UNOWNED_METADATA: [&str; 10] = [
    "name",
    "namespace",
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "selfLink",
    "managedFields",
];

/// Who writes, and when.
#[derive(Clone, Copy, Debug)]
pub struct Manager<'a> {
    /// The field manager.
    pub name: &'a str,
    /// The API version of the values.
    pub api_version: &'a str,
    /// Empty for the main resource.
    pub subresource: &'a str,
    /// The time of the write.
    pub now: Timestamp,
}

impl Manager<'_> {
    /// The manager of gRPC writes that name none.
    pub const TRELLIS: &'static str = "trellis";
    /// The manager of the built-in controllers. Tools that ignore their changes know them by Kubernetes' name.
    pub const CONTROLLERS: &'static str = "kube-controller-manager";
}

/// A server-side apply.
pub struct Apply<'a> {
    /// Who applies.
    pub manager: Manager<'a>,
    /// The fields that it wants, with their values.
    pub config: &'a Value,
    /// Take fields from other managers instead of reporting conflicts.
    pub force: bool,
    /// Returns an object as it would be stored. A value that is only spelled differently causes no conflict.
    pub normalize: &'a dyn Fn(&Value) -> Option<Value>,
}

/// A field that an apply would change although another manager owns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The owner, as in `"helm" using apps/v1`.
    pub manager: String,
    /// The path, as in `.spec.replicas`.
    pub field: String,
}

/// Why an apply was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// A list item cannot be identified.
    #[error("{0}")]
    Ambiguous(String),
    /// Other managers own fields that it would change.
    #[error("{}", describe(.0))]
    Conflicts(Vec<Conflict>),
}

fn describe(conflicts: &[Conflict]) -> String {
    if let [Conflict { manager, field }] = conflicts {
        return format!("Apply failed with 1 conflict: conflict with {manager}: {field}");
    }
    let mut lines = Vec::new();
    for of_one in conflicts.chunk_by(|a, b| a.manager == b.manager) {
        lines.push(format!("conflicts with {}:", of_one[0].manager));
        lines.extend(of_one.iter().map(|conflict| format!("- {}", conflict.field)));
    }
    format!("Apply failed with {} conflicts: {}", conflicts.len(), lines.join("\n"))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Apply,
    Update,
}

#[derive(Clone, Debug)]
struct Entry {
    manager: String,
    operation: Operation,
    api_version: String,
    subresource: String,
    time: Option<Time>,
    fields: FieldSet,
}

impl Entry {
    /// An applier is the same manager in every API version; an updater is not.
    fn is(&self, manager: &Manager<'_>, operation: Operation) -> bool {
        self.manager == manager.name
            && self.operation == operation
            && self.subresource == manager.subresource
            && (operation == Operation::Apply || self.api_version == manager.api_version)
    }

    fn decode(entry: &ManagedFieldsEntry) -> Option<Self> {
        let operation = match entry.operation.as_deref()? {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return None,
        };
        entry.fields_type.as_deref().filter(|fields_type| *fields_type == "FieldsV1")?;
        Some(Self {
            manager: entry.manager.clone().unwrap_or_default(),
            operation,
            api_version: entry.api_version.clone().filter(|version| !version.is_empty())?,
            subresource: entry.subresource.clone().unwrap_or_default(),
            time: entry.time.clone(),
            fields: entry.fields_v1.as_ref().map_or(Some(FieldSet::default()), |fields| FieldSet::decode(&fields.0))?,
        })
    }

    fn encode(self) -> ManagedFieldsEntry {
        let operation = if self.operation == Operation::Apply { "Apply" } else { "Update" };
        ManagedFieldsEntry {
            manager: Some(self.manager),
            operation: Some(operation.to_owned()),
            api_version: Some(self.api_version),
            subresource: Some(self.subresource).filter(|subresource| !subresource.is_empty()),
            time: self.time,
            fields_type: Some("FieldsV1".to_owned()),
            fields_v1: Some(FieldsV1(self.fields.encode())),
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.manager)?;
        if !self.subresource.is_empty() {
            write!(f, " with subresource {:?}", self.subresource)?;
        }
        if self.operation == Operation::Update {
            write!(f, " using {}", self.api_version)?;
        }
        Ok(())
    }
}

/// The managers of one object and their fields.
#[derive(Clone, Debug, Default)]
pub struct Ownership {
    entries: Vec<Entry>,
}

impl Ownership {
    /// Reads `managedFields`. Returns `None` if an entry is malformed.
    pub fn decode(entries: &[ManagedFieldsEntry]) -> Option<Self> {
        Some(Self { entries: entries.iter().map(Entry::decode).collect::<Option<_>>()? })
    }

    /// Writes `managedFields`, in Kubernetes' order and without managers that own nothing.
    pub fn encode(mut self) -> Vec<ManagedFieldsEntry> {
        self.entries.retain(|entry| !entry.fields.is_empty());
        self.sort();
        let is_updater = |entry: &Entry| entry.operation == Operation::Update;
        let updaters = self.entries.iter().filter(|entry| is_updater(entry)).count();
        if updaters > MAX_UPDATERS {
            let first = self.entries.len() - updaters;
            let merged = self.entries[first..].iter().position(|entry| entry.manager == MERGED_UPDATERS);
            self.entries[first..=first + merged.unwrap_or(0)].rotate_right(1);
            let oldest: Vec<Entry> = self.entries.drain(first + 1..=first + updaters - MAX_UPDATERS).collect();
            let merged = &mut self.entries[first];
            (merged.manager, merged.subresource) = (MERGED_UPDATERS.to_owned(), String::new());
            for entry in oldest {
                merged.fields.add(entry.fields);
                merged.time = merged.time.take().max(entry.time);
            }
            self.sort();
        }
        self.entries.into_iter().map(Entry::encode).collect()
    }

    fn sort(&mut self) {
        self.entries.sort_by(|a, b| {
            let order = (a.operation, &a.time, &a.manager).cmp(&(b.operation, &b.time, &b.manager));
            order.then_with(|| (&a.api_version, &a.subresource).cmp(&(&b.api_version, &b.subresource)))
        });
    }

    /// Whether two lists of entries differ in nothing but times and order.
    pub fn same_owners(a: &[ManagedFieldsEntry], b: &[ManagedFieldsEntry]) -> bool {
        fn identity(entry: &ManagedFieldsEntry) -> [&Option<String>; 4] {
            [&entry.manager, &entry.operation, &entry.api_version, &entry.subresource]
        }
        let [a, b] = [a, b].map(|entries| {
            let mut owners: Vec<_> = entries.iter().map(|entry| (identity(entry), &entry.fields_v1)).collect();
            owners.sort_by_key(|(identity, _)| *identity);
            owners
        });
        a == b
    }

    /// Whether no manager is recorded.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Records the creation of an object.
    pub fn record_create(&mut self, schema: Schema<'_>, object: &Value, manager: &Manager<'_>) {
        let empty = object["kind"].as_str().filter(|_| schema.is_builtin()).and_then(empty_object);
        self.record_update(schema, empty.unwrap_or(&json!({})), object, manager);
    }

    /// Records an ordinary write: the manager takes every field that it added or changed.
    pub fn record_update(&mut self, schema: Schema<'_>, old: &Value, new: &Value, manager: &Manager<'_>) {
        let Difference { changed, removed } = difference(schema, old, new);
        for entry in &mut self.entries {
            entry.fields.subtract(&changed);
            entry.fields.subtract(&removed);
        }
        if !changed.is_empty() {
            let entry = self.entry(manager, Operation::Update);
            entry.fields.add(changed);
            entry.time = Some(whole_seconds(manager.now));
        }
    }

    /// Gives owners to the fields of an object that has none, before its first apply.
    ///
    /// After a client-side apply, these are the fields of that manifest, and kubectl takes over those that nobody has
    /// changed since. Otherwise they are all fields but the status.
    pub fn before_first_apply(schema: Schema<'_>, live: &Value, applier: &Manager<'_>) -> Self {
        let unknown = Manager { name: BEFORE_FIRST_APPLY, subresource: "", ..*applier };
        let mut ownership = Self::default();
        ownership.record_create(schema, live, &unknown);
        let Some(entry) = ownership.entries.first_mut() else { return ownership };
        entry.fields.take_field("status");
        let Some(last) = last_applied(live) else { return ownership };

        let mut declared = fields_of(schema, &last);
        declared.add(last_applied_field());
        let mut applied = Entry { manager: Manager::TRELLIS.to_owned(), ..entry.clone() };
        applied.fields = applied.fields.intersection(&declared);
        entry.fields = applied.fields.intersection(&changed_since(schema, live, &last, &canonical));
        applied.fields.subtract(&entry.fields);
        ownership.entries.push(applied);
        ownership
    }

    /// Moves the fields of the last client-side apply from the manager `trellis` to kubectl's.
    ///
    /// The CLI of 0.8.0 writes as `trellis` in every verb. Taking over from client-side apply would otherwise remove
    /// what its other verbs have set.
    pub fn separate_client_side_apply(&mut self, schema: Schema<'_>, live: &Value, applier: &Manager<'_>) {
        let shared = Manager { name: Manager::TRELLIS, subresource: "", ..*applier };
        let annotation = last_applied_field();
        let has_applied = |entry: &&mut Entry| {
            entry.is(&shared, Operation::Update) && !entry.fields.intersection(&annotation).is_empty()
        };
        let Some(entry) = self.entries.iter_mut().find(has_applied) else { return };
        let last = last_applied(live).unwrap_or_else(|| json!({}));
        let mut declared = fields_of(schema, &last);
        declared.subtract(&changed_since(schema, live, &last, &canonical));
        declared.add(annotation);
        let applied = entry.fields.intersection(&declared);
        entry.fields.subtract(&applied);
        let time = entry.time.clone();
        let client_side = self.entry(&Manager { name: KUBECTL_CLIENT_SIDE, ..shared }, Operation::Update);
        client_side.fields.add(applied);
        client_side.time = time;
    }

    /// Gives the fields of client-side apply to `applier`, as kubectl does after a server-side apply. Returns whether
    /// there were any. The applier's next apply then removes those that its configuration lacks.
    pub fn migrate_client_side_apply(&mut self, applier: &Manager<'_>) -> bool {
        let annotation = last_applied_field();
        let owners_of_annotation = |operation| {
            let of_object = self.entries.iter().filter(|e| e.operation == operation && e.subresource.is_empty());
            let owners = of_object.filter(|entry| !entry.fields.intersection(&annotation).is_empty());
            owners.map(|entry| entry.manager.clone()).collect::<Vec<_>>()
        };
        let client_side = owners_of_annotation(Operation::Update);
        if client_side.is_empty() {
            return false;
        }
        if applier.name == KUBECTL && owners_of_annotation(Operation::Apply).is_empty() {
            let keeper = self.entry(&Manager { name: KUBECTL_LAST_APPLIED, ..*applier }, Operation::Apply);
            keeper.fields.add(annotation);
        }
        let is_client_side = |entry: &mut Entry| {
            entry.operation == Operation::Update && entry.subresource.is_empty() && client_side.contains(&entry.manager)
        };
        let migrated: Vec<Entry> = self.entries.extract_if(.., is_client_side).collect();
        let own = self.entry(applier, Operation::Apply);
        migrated.into_iter().for_each(|entry| own.fields.add(entry.fields));
        true
    }

    /// The part of `live` that `kubectl apply --server-side` set and no other applier shares, if it manages the object.
    pub fn applied_by_kubectl(&self, schema: Schema<'_>, live: &Value) -> Option<Value> {
        let is_kubectl =
            |e: &&Entry| e.manager == KUBECTL && e.operation == Operation::Apply && e.subresource.is_empty();
        let mut fields = self.entries.iter().find(is_kubectl)?.fields.clone();
        let other_appliers = self.entries.iter().filter(|e| e.operation == Operation::Apply && !is_kubectl(e));
        other_appliers.for_each(|entry| fields.subtract(&entry.fields));
        Some(extract(schema, live, &fields))
    }

    /// Merges a configuration into `live` and removes the fields that only this manager owned and no longer names.
    /// After an error, the ownership is unchanged.
    pub fn apply(&mut self, schema: Schema<'_>, live: &Value, apply: &Apply<'_>) -> Result<Value, ApplyError> {
        let Apply { manager, config, .. } = apply;
        if let Some(problem) = ambiguous_item(schema, config) {
            return Err(ApplyError::Ambiguous(problem));
        }
        let applied = ownable(fields_of(schema, config));
        let mut merged = merge(schema, live, config);
        let is_own = |entry: &Entry| entry.is(manager, Operation::Apply);
        if let Some(previous) = self.entries.iter().find(|entry| is_own(entry)) {
            let mut owned = applied.clone();
            self.entries.iter().filter(|entry| !is_own(entry)).for_each(|entry| owned.add(entry.fields.clone()));
            prune(schema, &mut merged, &previous.fields, &owned);
        }

        let others = || self.entries.iter().filter(|entry| !is_own(entry));
        // The difference decides only what other managers lose.
        let is_alone = self.entries.len() <= 1 && others().next().is_none();
        let Difference { changed, removed } =
            if is_alone { Difference::default() } else { difference(schema, live, &merged) };
        let mut taken = FieldSet::default();
        others().for_each(|entry| taken.add(entry.fields.intersection(&changed)));
        if let Some(normalized) = (!taken.is_empty()).then(|| (apply.normalize)(&merged)).flatten() {
            taken = taken.intersection(&difference(schema, live, &normalized).changed);
        }
        let client_side =
            if manager.name == KUBECTL && manager.subresource.is_empty() { last_applied(live) } else { None };
        if !apply.force && !taken.is_empty() {
            let mut contested = taken.clone();
            if let Some(last) = &client_side {
                contested.subtract(&unchanged_since(schema, live, last, apply));
            }
            let mut conflicts = Vec::new();
            for entry in others() {
                let fields = entry.fields.intersection(&contested).paths(MAX_CONFLICTS - conflicts.len());
                conflicts.extend(fields.into_iter().map(|field| Conflict { manager: entry.to_string(), field }));
            }
            if !conflicts.is_empty() {
                conflicts.sort_by(|a, b| a.manager.cmp(&b.manager));
                return Err(ApplyError::Conflicts(conflicts));
            }
        }

        for entry in &mut self.entries {
            entry.fields.subtract(&taken);
            entry.fields.subtract(&removed);
        }
        let entry = self.entry(manager, Operation::Apply);
        if entry.time.is_none() || merged != *live {
            entry.time = Some(whole_seconds(manager.now));
        }
        (entry.fields, entry.api_version) = (applied, manager.api_version.to_owned());
        if client_side.is_some() {
            update_last_applied(&mut merged, config);
        }
        Ok(merged)
    }

    fn entry(&mut self, manager: &Manager<'_>, operation: Operation) -> &mut Entry {
        let at = self.entries.iter().position(|entry| entry.is(manager, operation)).unwrap_or(self.entries.len());
        if at == self.entries.len() {
            self.entries.push(Entry {
                manager: manager.name.to_owned(),
                operation,
                api_version: manager.api_version.to_owned(),
                subresource: manager.subresource.to_owned(),
                time: None,
                fields: FieldSet::default(),
            });
        }
        &mut self.entries[at]
    }
}

/// The fields of the last client-side apply that still have the values it gave them.
fn unchanged_since(schema: Schema<'_>, live: &Value, last: &Value, apply: &Apply<'_>) -> FieldSet {
    let mut fields = fields_of(schema, last);
    fields.subtract(&changed_since(schema, live, last, apply.normalize));
    fields
}

/// The fields of the last client-side apply that have other values now.
fn changed_since(
    schema: Schema<'_>,
    live: &Value,
    last: &Value,
    normalize: &dyn Fn(&Value) -> Option<Value>,
) -> FieldSet {
    let reapplied = merge(schema, live, last);
    let reapplied = normalize(&reapplied).unwrap_or(reapplied);
    difference(schema, live, &reapplied).changed
}

/// The canonical form of an object of a built-in kind.
fn canonical(object: &Value) -> Option<Value> {
    let kind = Resource::from_api_version_kind(object["apiVersion"].as_str()?, object["kind"].as_str()?).ok()?;
    let mut object = object.clone();
    canonicalize(kind, &mut object);
    Some(object)
}

fn last_applied_field() -> FieldSet {
    FieldSet::of_path(&["metadata", "annotations", LAST_APPLIED])
}

/// Keeps the annotation of client-side apply current, so that the next one removes the right fields.
fn update_last_applied(object: &mut Value, config: &Value) {
    fn annotations(object: &mut Value) -> Option<&mut serde_json::Map<String, Value>> {
        object.pointer_mut("/metadata/annotations")?.as_object_mut()
    }
    let mut config = config.clone();
    if let Some(annotations) = annotations(&mut config) {
        annotations.shift_remove(LAST_APPLIED);
    }
    config.sort_all_objects();
    if let Some(annotation) = annotations(object).and_then(|annotations| annotations.get_mut(LAST_APPLIED)) {
        *annotation = noted_as_in_go(&config).into();
    }
}

fn difference(schema: Schema<'_>, old: &Value, new: &Value) -> Difference {
    let Difference { changed, removed } = compare(schema, Some(old), Some(new));
    Difference { changed: ownable(changed), removed }
}

/// The set without an object's identity and the metadata that the server writes.
fn ownable(mut set: FieldSet) -> FieldSet {
    set.member = false;
    set.remove_fields(&["apiVersion", "kind"]);
    let mut metadata = set.take_field("metadata");
    metadata.member = false;
    metadata.remove_fields(&UNOWNED_METADATA);
    set.insert(|| field_step("metadata"), metadata);
    set
}

fn whole_seconds(time: Timestamp) -> Time {
    Time(Timestamp::from_second(time.as_second()).unwrap_or(time))
}
