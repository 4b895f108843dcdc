//! The steps that every write goes through. The caller supplies the time.

use std::sync::Arc;

use bytes::Bytes;
use trellis_model::k8s_openapi::api::core::v1::NamespaceStatus;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta, Time};
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::patch::Ownership;
use trellis_model::{AnyObject, CRD_FINALIZER, FieldError, Resource, Subresource};
use trellis_store::{Derived, Key, LimitExceeded, Op, Store, Stored};

use super::{PLUGINS, Request, owner_references, service_account};
use crate::crd::Catalog;
use crate::ops::encode::{Encoded, encode};
use crate::ops::ownership::record_controller_update;
use crate::ops::{ApiError, Sealer};

/// Kubernetes' finalizer of `--cascade=foreground`.
pub const FOREGROUND: &str = "foregroundDeletion";
/// Kubernetes' finalizer of `--cascade=orphan`.
pub const ORPHAN: &str = "orphan";
/// Largest Event. Every node's agent may write them, and thousands are kept; ours have a kilobyte or two.
const MAX_EVENT_BYTES: usize = 8 * 1024;

/// An object that may be stored.
#[derive(Debug, Clone)]
pub struct Prepared {
    /// Its identity.
    pub key: Key,
    /// For the store.
    pub stored: Stored,
    /// The JSON in clear, without metadata.resourceVersion.
    pub plain: Bytes,
    /// The object, typed.
    pub object: AnyObject,
    /// Warnings from plugins.
    pub warnings: Vec<String>,
}

impl Prepared {
    fn new(object: AnyObject, sealer: &Sealer) -> Result<Self, ApiError> {
        let Encoded { key, stored, plain } = encode(&object, sealer)?;
        if object.kind() == Resource::Event && plain.len() > MAX_EVENT_BYTES {
            let what = format!("the size of event {:?} in bytes", object.name());
            let (limit, actual) = (MAX_EVENT_BYTES as u64, plain.len() as u64);
            return Err(ApiError::TooLarge(LimitExceeded { what, limit, actual }));
        }
        refuse_unreadable(&object, &plain)?;
        Ok(Self { key, stored, plain, object, warnings: Vec::new() })
    }
}

/// What an update comes to.
#[derive(Debug, Clone)]
pub enum Change {
    /// Nothing changes: nothing is to be stored.
    None,
    /// This replaces the old version.
    Put(Box<Prepared>),
    /// The last finalizer went from a terminating object: it is to be removed.
    Remove,
}

/// Why admission rejected an object.
#[derive(Debug)]
pub struct Rejection {
    /// The error for the client.
    pub error: ApiError,
    /// A plugin decided from the local replica; a newer state may give another result.
    pub depends_on_store: bool,
}

impl From<ApiError> for Rejection {
    fn from(error: ApiError) -> Self {
        Self { error, depends_on_store: false }
    }
}

impl Rejection {
    /// A plugin's rejection.
    pub fn by_plugin(error: ApiError) -> Self {
        Self { error, depends_on_store: true }
    }
}

/// Admits objects.
#[derive(Debug, Clone)]
pub struct Admission {
    sealer: Sealer,
    /// What plugins read; without it none runs.
    store: Option<Store>,
    node_without_tokens: Option<Arc<Derived<Option<String>>>>,
    catalog: Catalog,
}

impl Admission {
    /// Admission without plugins, which encrypts Secrets with `sealer`.
    pub fn new(sealer: Sealer) -> Self {
        Self { sealer, store: None, node_without_tokens: None, catalog: Catalog::default() }
    }

    /// The same with plugins, which read `store`.
    #[must_use]
    pub fn with_plugins(self, store: Store) -> Self {
        let node_without_tokens = Some(Arc::new(service_account::node_without_tokens(store.clone())));
        Self { store: Some(store), node_without_tokens, ..self }
    }

    /// The custom kinds.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// What Secrets are encrypted with.
    pub fn sealer(&self) -> &Sealer {
        &self.sealer
    }

    /// Defaults, validates and encodes a new object, and gives it a uid. It must already have a name.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] with every problem, or a plugin's rejection.
    pub fn prepare_create(&self, mut object: AnyObject, now: Timestamp) -> Result<Prepared, ApiError> {
        object.meta_mut().managed_fields = None;
        self.admit_create(object, now).map_err(|rejection| rejection.error)
    }

    /// Like [`Admission::prepare_create`], for callers that retry on a newer state. Keeps `managedFields`.
    ///
    /// # Errors
    /// Those of [`Admission::prepare_create`].
    pub fn admit_create(&self, mut object: AnyObject, now: Timestamp) -> Result<Prepared, Rejection> {
        let has_generation = object.kind().info().has_generation;
        let meta = object.meta_mut();
        meta.resource_version = None;
        meta.deletion_timestamp = None;
        meta.deletion_grace_period_seconds = None;
        meta.managed_fields.take_if(|entries| entries.is_empty());
        meta.self_link = None;
        // The thread's generator is a CSPRNG and needs no system call.
        meta.uid = Some(uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string());
        meta.creation_timestamp = Some(Time(whole_seconds(now)));
        meta.generation = has_generation.then_some(1);
        let duplicates = owner_references::deduplicate(meta);
        if let Some(store) = &self.store {
            super::default_tolerations::add(store, &mut object);
        }
        object.set_defaults();
        self.mutate(None, &mut object, Subresource::Main)?;
        object.prepare_create();
        refuse_invalid(&object, object.validate_create())?;
        let mut warnings = self.validate(None, &object, Subresource::Main)?;
        warnings.extend(duplicates);
        Ok(Prepared { warnings, ..Prepared::new(object, &self.sealer)? })
    }

    /// The result of replacing one part of `old` by that of `new`. Server-owned metadata is kept, and the generation
    /// increases with the spec. If `new` has `managedFields`, they replace those of `old`.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] with every problem, [`ApiError::Conflict`] for another uid, or a plugin's rejection.
    pub fn prepare_update(&self, old: &AnyObject, new: AnyObject, part: Subresource) -> Result<Change, ApiError> {
        self.admit_update(old, new, part).map_err(|rejection| rejection.error)
    }

    /// Like [`Admission::prepare_update`], for callers that retry on a newer state.
    ///
    /// # Errors
    /// Those of [`Admission::prepare_update`].
    pub fn admit_update(&self, old: &AnyObject, mut new: AnyObject, part: Subresource) -> Result<Change, Rejection> {
        let uid = new.uid();
        if !uid.is_empty() && uid != old.uid() {
            let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", old.uid());
            return Err(ApiError::conflict(old.kind(), old.name(), why).into());
        }
        let owners = new.meta_mut().managed_fields.take();
        let duplicates = owner_references::deduplicate(new.meta_mut()).filter(|_| part == Subresource::Main);
        let mut new = if part == Subresource::Status {
            old.clone().with_status_of(&new)
        } else if part != Subresource::Main {
            old.clone().with_subresource_of(&new, part)
        } else {
            let mut new = new.with_status_of(old);
            keep_metadata(&mut new, old);
            new.prepare_update(old);
            new
        };
        new.set_defaults();
        self.mutate(Some(old), &mut new, part)?;
        refuse_invalid(&new, new.validate_change(old, part))?;
        let mut warnings = self.validate(Some(old), &new, part)?;
        warnings.extend(duplicates);
        let mut change = self.changed(old, new, owners)?;
        if let Change::Put(prepared) = &mut change {
            prepared.warnings = warnings;
        }
        Ok(change)
    }

    /// Lets plugins append what must commit together with `ops`. Every transaction on objects goes through here.
    ///
    /// # Errors
    /// A plugin's rejection.
    pub fn extend(&self, ops: &mut Vec<Op>) -> Result<(), ApiError> {
        let Some(store) = &self.store else { return Ok(()) };
        PLUGINS.iter().try_for_each(|plugin| plugin.extend(self, store, ops))
    }

    fn request<'a>(&'a self, old: Option<&'a AnyObject>, subresource: Subresource) -> Option<Request<'a>> {
        let (store, node_without_tokens) = (self.store.as_ref()?, self.node_without_tokens.as_deref()?);
        Some(Request { store, old, subresource, node_without_tokens })
    }

    fn mutate(
        &self,
        old: Option<&AnyObject>,
        object: &mut AnyObject,
        subresource: Subresource,
    ) -> Result<(), Rejection> {
        let Some(request) = self.request(old, subresource) else { return Ok(()) };
        PLUGINS.iter().try_for_each(|plugin| plugin.mutate(&request, object)).map_err(Rejection::by_plugin)
    }

    fn validate(
        &self,
        old: Option<&AnyObject>,
        object: &AnyObject,
        subresource: Subresource,
    ) -> Result<Vec<String>, Rejection> {
        let mut warnings = Vec::new();
        if let Some(request) = self.request(old, subresource) {
            for plugin in PLUGINS {
                plugin.validate(&request, object, &mut warnings).map_err(Rejection::by_plugin)?;
            }
        }
        Ok(warnings)
    }

    /// Like [`Admission::prepare_update`] for the control plane's own parts: every field may
    /// change (a binding, an eviction's deletionTimestamp), nothing is validated; uid and
    /// creationTimestamp stay.
    ///
    /// # Errors
    /// [`ApiError::Internal`] when it cannot be encoded.
    pub fn prepare_trusted_update(&self, old: &AnyObject, new: AnyObject) -> Result<Change, ApiError> {
        let mut new = new;
        let (from, to) = (old.meta(), new.meta_mut());
        to.uid.clone_from(&from.uid);
        to.creation_timestamp.clone_from(&from.creation_timestamp);
        to.generation = from.generation;
        record_controller_update(old, &mut new);
        self.changed(old, new, None)
    }

    fn changed(
        &self,
        old: &AnyObject,
        new: AnyObject,
        owners: Option<Vec<ManagedFieldsEntry>>,
    ) -> Result<Change, ApiError> {
        let mut new = new;
        new.meta_mut().resource_version.clone_from(&old.meta().resource_version);
        let old_owners = old.meta().managed_fields.as_deref().unwrap_or_default();
        if new == *old && owners.as_ref().is_none_or(|owners| Ownership::same_owners(owners, old_owners)) {
            return Ok(if may_go(&new) { Change::Remove } else { Change::None });
        }
        if let Some(owners) = owners {
            new.meta_mut().managed_fields = Some(owners).filter(|owners| !owners.is_empty());
        }
        if new.kind().info().has_generation && new.spec_changed(old) {
            let generation = old.meta().generation.unwrap_or(0) + 1;
            new.meta_mut().generation = Some(generation);
        }
        if may_go(&new) {
            return Ok(Change::Remove);
        }
        new.meta_mut().resource_version = None;
        Ok(Change::Put(Box::new(Prepared::new(new, &self.sealer)?)))
    }

    /// The object as it is once its deletion has begun: terminating from `deletion` on. `finalizer` is what else it stays for:
    /// until its dependents are gone ([`FOREGROUND`]) or have forgotten it ([`ORPHAN`]).
    ///
    /// # Errors
    /// [`ApiError::Internal`] when it cannot be encoded.
    pub fn prepare_termination(
        &self,
        old: &AnyObject,
        deletion: Timestamp,
        grace_seconds: i64,
        finalizer: Option<&str>,
    ) -> Result<Prepared, ApiError> {
        let mut new = old.clone();
        let meta = new.meta_mut();
        if finalizer.is_some() {
            set_propagation(meta, finalizer);
        }
        if is_live_definition(old) {
            trellis_model::defaults::add_finalizer(meta, CRD_FINALIZER);
        }
        if meta.deletion_timestamp.is_none() {
            meta.generation = meta.generation.map(|g| g + 1);
        }
        meta.deletion_timestamp = Some(Time(whole_seconds(deletion)));
        meta.deletion_grace_period_seconds = Some(grace_seconds);
        meta.resource_version = None;
        if let AnyObject::Namespace(namespace) = &mut new {
            let status = namespace.status.get_or_insert_with(NamespaceStatus::default);
            status.phase = Some("Terminating".into());
        }
        Prepared::new(new, &self.sealer)
    }
}

/// Leaves `finalizer` as the only one of [`ORPHAN`] and [`FOREGROUND`].
pub fn set_propagation(meta: &mut ObjectMeta, finalizer: Option<&str>) {
    let mut finalizers = meta.finalizers.take().unwrap_or_default();
    finalizers.retain(|f| Some(f.as_str()) == finalizer || (f != ORPHAN && f != FOREGROUND));
    if let Some(finalizer) = finalizer.filter(|wanted| finalizers.iter().all(|f| f != wanted)) {
        finalizers.push(finalizer.to_owned());
    }
    meta.finalizers = (!finalizers.is_empty()).then_some(finalizers);
}

fn refuse_invalid(object: &AnyObject, causes: Vec<FieldError>) -> Result<(), ApiError> {
    if causes.is_empty() {
        return Ok(());
    }
    let name = object.name().to_owned();
    Err(ApiError::Invalid { kind: object.kind(), name, causes })
}

/// A time before the year 0 is read, but written in a way that nobody reads again: what held one could neither be used
/// nor deleted. O(bytes), and for what looks like such a time once more.
fn refuse_unreadable(object: &AnyObject, plain: &[u8]) -> Result<(), ApiError> {
    let mut minuses = memchr::memmem::find_iter(plain, b"\"-");
    if !minuses.any(|at| plain.get(at + 2).is_some_and(u8::is_ascii_digit)) {
        return Ok(());
    }
    let read = AnyObject::decode(object.kind(), plain);
    read.map(drop).map_err(|e| ApiError::BadRequest(format!("{} {:?}: {e}", object.kind(), object.name())))
}

fn whole_seconds(t: Timestamp) -> Timestamp {
    Timestamp::from_second(t.as_second()).unwrap_or(t)
}

/// Metadata that only the server writes.
fn keep_metadata(new: &mut AnyObject, old: &AnyObject) {
    let (from, to) = (old.meta(), new.meta_mut());
    to.uid.clone_from(&from.uid);
    to.creation_timestamp.clone_from(&from.creation_timestamp);
    to.generation = from.generation;
    to.deletion_timestamp.clone_from(&from.deletion_timestamp);
    to.deletion_grace_period_seconds = from.deletion_grace_period_seconds;
    to.generate_name.clone_from(&from.generate_name);
    to.managed_fields.clone_from(&from.managed_fields);
    to.self_link = None;
}

/// Does something still hold a terminating object back?
pub fn has_finalizers(object: &AnyObject) -> bool {
    let of_namespace = match object {
        AnyObject::Namespace(o) => {
            o.spec.as_ref().is_some_and(|s| s.finalizers.as_ref().is_some_and(|f| !f.is_empty()))
        }
        _ => false,
    };
    of_namespace || is_live_definition(object) || object.meta().finalizers.as_ref().is_some_and(|f| !f.is_empty())
}

/// A CustomResourceDefinition gets its finalizer when it is deleted.
fn is_live_definition(object: &AnyObject) -> bool {
    object.kind() == Resource::CustomResourceDefinition && object.meta().deletion_timestamp.is_none()
}

/// A terminating object whose grace is over and that nothing holds back.
fn may_go(object: &AnyObject) -> bool {
    let meta = object.meta();
    meta.deletion_timestamp.is_some() && meta.deletion_grace_period_seconds.unwrap_or(0) == 0 && !has_finalizers(object)
}
