//! The steps that every write goes through. The caller supplies the time.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use trellis_model::k8s_openapi::api::core::v1::{NamespaceStatus, Pod};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta, Time};
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use trellis_model::patch::Ownership;
use trellis_model::{AnyObject, CRD_FINALIZER, FieldError, Resource, Subresource};
use trellis_store::{Derived, Key, LimitExceeded, MAX_OBJECT_BYTES, Op, Store, Stored, Versioned};
use uuid::Uuid;

use super::conversion::Conversions;
use super::ownership::{is_applied, record_controller_update, set_defaults_and_owner};
use super::{
    AlternateVersion, Attributes, Hooks, PLUGINS, Request, is_status_report, outdated, owner_references, spelling,
    stored_data_source, written_part,
};
use crate::auth::Caller;
use crate::crd::Catalog;
use crate::encode::{Encoded, decode, encode};
use crate::error::ApiError;
use crate::outbound::WebhookClient;
use crate::raw_spec::RawSpec;
use crate::seal::Sealer;
use crate::uid::random_uid;

/// Kubernetes' finalizer of `--cascade=foreground`.
pub const FOREGROUND: &str = "foregroundDeletion";
/// Kubernetes' finalizer of `--cascade=orphan`.
pub const ORPHAN: &str = "orphan";
/// In the `spec.finalizers` of a terminating Namespace, until extension API servers have deleted their objects in it.
pub const AGGREGATED_CONTENT: &str = "trellis.dev/aggregated-content";
/// Largest Event. Every node's agent may write them, and thousands are kept; ours have a kilobyte or two.
const MAX_EVENT_BYTES: usize = 8 * 1024;
/// The caller of writes that do not come through the API.
static CONTROL_PLANE: Caller = Caller::System("control-plane");

/// An object that may be stored.
#[derive(Debug, Clone)]
pub struct Prepared {
    /// Its identity.
    pub key: Key,
    /// For the store.
    pub stored: Stored,
    /// The JSON in clear, without metadata.resourceVersion.
    pub plain: Bytes,
    /// Where `plain` takes the resource version. A conversion webhook makes `plain` differ from what is stored.
    pub(crate) plain_splice_at: u32,
    /// The object, typed. A Pod lacks its spec if that was carried as a [`RawSpec`].
    pub object: AnyObject,
    /// Warnings from plugins.
    pub warnings: Vec<String>,
}

impl Prepared {
    fn new(mut object: AnyObject, spec: Option<&RawSpec<'_>>, sealer: &Sealer) -> Result<Self, ApiError> {
        let Encoded { key, stored, plain } = match spec {
            Some(spec) => spec.encode(&object, sealer)?,
            None => encode(&object, sealer)?,
        };
        let limit = if object.kind() == Resource::Event { MAX_EVENT_BYTES } else { MAX_OBJECT_BYTES };
        // The server's own bookkeeping must not make a write fail.
        if stored.json.len() > limit && object.meta_mut().managed_fields.take().is_some() {
            return Self::new(object, spec, sealer);
        }
        if object.kind() == Resource::Event && plain.len() > MAX_EVENT_BYTES {
            let what = format!("the size of event {:?} in bytes", object.name());
            let (limit, actual) = (MAX_EVENT_BYTES as u64, plain.len() as u64);
            return Err(ApiError::TooLarge(LimitExceeded { what, limit, actual }));
        }
        refuse_unreadable(&object, &plain)?;
        Ok(Self { key, plain_splice_at: stored.splice_at, stored, plain, object, warnings: Vec::new() })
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

/// A valid update that has not been encoded yet.
#[derive(Debug)]
pub(crate) struct Settled {
    /// With the resource version of the object that it replaces.
    pub object: AnyObject,
    pub fate: Fate,
    pub warnings: Vec<String>,
}

/// The variants of [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Unchanged,
    Put,
    Remove,
}

impl Settled {
    fn new(old: &AnyObject, mut new: AnyObject, owners: Option<Vec<ManagedFieldsEntry>>) -> Self {
        new.meta_mut().resource_version.clone_from(&old.meta().resource_version);
        let old_owners = old.meta().managed_fields.as_deref().unwrap_or_default();
        let unchanged = new == *old && owners.as_ref().is_none_or(|owners| Ownership::same_owners(owners, old_owners));
        if !unchanged {
            if let Some(owners) = owners {
                new.meta_mut().managed_fields = Some(owners).filter(|owners| !owners.is_empty());
            }
            if new.kind().info().has_generation && !is_binding(old, &new) && new.spec_changed(old) {
                new.meta_mut().generation = Some(old.meta().generation.unwrap_or(0) + 1);
            }
        }
        let fate = match (may_go(&new), unchanged) {
            (true, _) => Fate::Remove,
            (false, true) => Fate::Unchanged,
            (false, false) => Fate::Put,
        };
        Self { object: new, fate, warnings: Vec::new() }
    }
}

/// Why admission rejected an object.
#[derive(Debug)]
pub(crate) struct Rejection {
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
    pub(crate) fn by_plugin(error: ApiError) -> Self {
        Self { error, depends_on_store: true }
    }
}

/// Admits objects.
#[derive(Debug, Clone)]
pub struct Admission {
    sealer: Sealer,
    /// What plugins read; without it none runs.
    store: Option<Store>,
    hooks: Option<Arc<Derived<Hooks>>>,
    catalog: Catalog,
    conversions: Arc<Conversions>,
    transport: Arc<OnceLock<Transport>>,
}

/// What the transport contributes to admission.
#[derive(Debug)]
struct Transport {
    client: Arc<dyn WebhookClient>,
    alternate_versions: &'static [AlternateVersion],
}

impl Admission {
    /// Admission without plugins, which encrypts Secrets with `sealer`.
    pub fn new(sealer: Sealer) -> Self {
        let (catalog, conversions, transport) = Default::default();
        Self { sealer, store: None, hooks: None, catalog, conversions, transport }
    }

    /// The same with plugins, which read `store`.
    #[must_use]
    pub fn with_plugins(self, store: Store) -> Self {
        let hooks = Some(Arc::new(Hooks::of(store.clone())));
        Self { store: Some(store), hooks, ..self }
    }

    /// Provides the way to webhooks, also to all clones. Only the first call counts; before it, calls to webhooks fail.
    pub fn set_transport(&self, client: Arc<dyn WebhookClient>, alternate_versions: &'static [AlternateVersion]) {
        self.transport.get_or_init(|| Transport { client, alternate_versions });
    }

    pub(crate) fn webhook_client(&self) -> Option<&dyn WebhookClient> {
        self.transport.get().map(|transport| &*transport.client)
    }

    pub(crate) fn alternate_versions(&self) -> &'static [AlternateVersion] {
        self.transport.get().map_or(&[], |transport| transport.alternate_versions)
    }

    pub(crate) fn conversions(&self) -> &Conversions {
        &self.conversions
    }

    /// The policies and webhooks, if a rule of one of them can match the request.
    pub(crate) fn hooks_for(&self, request: &Attributes<'_>) -> Option<Arc<Hooks>> {
        Some(self.hooks.as_ref()?.get()).filter(|hooks| hooks.may_match(request))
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
    pub(crate) fn admit_create(&self, object: AnyObject, now: Timestamp) -> Result<Prepared, Rejection> {
        self.admit_new(&CONTROL_PLANE, object, None, random_uid(), now)
    }

    /// Turns a new object into what mutating policies and webhooks receive.
    pub(crate) fn draft_create(&self, caller: &Caller, object: &mut AnyObject) -> Result<(), Rejection> {
        self.default_new(object, None);
        self.mutate(caller, None, object, Subresource::Main)
    }

    /// Clears the server's metadata and sets the defaults. A `manager` becomes the owner of the fields.
    pub(crate) fn default_new(&self, object: &mut AnyObject, manager: Option<&str>) {
        let meta = object.meta_mut();
        meta.uid = None;
        meta.creation_timestamp = None;
        meta.generation = None;
        meta.resource_version = None;
        meta.deletion_timestamp = None;
        meta.deletion_grace_period_seconds = None;
        meta.managed_fields.take_if(|entries| entries.is_empty());
        meta.self_link = None;
        if let Some(store) = &self.store {
            super::default_tolerations::add(store, object);
        }
        match manager {
            Some(manager) => set_defaults_and_owner(object, manager),
            None => object.set_defaults(),
        }
    }

    /// All synchronous steps of a create. The object may have been drafted before.
    pub(crate) fn admit_new(
        &self,
        caller: &Caller,
        mut object: AnyObject,
        manager: Option<&str>,
        uid: Uuid,
        now: Timestamp,
    ) -> Result<Prepared, Rejection> {
        self.default_new(&mut object, manager);
        self.mutate(caller, None, &mut object, Subresource::Main)?;
        let has_generation = object.kind().info().has_generation;
        let meta = object.meta_mut();
        meta.uid = Some(uid.to_string());
        meta.creation_timestamp = Some(Time(whole_seconds(now)));
        meta.generation = has_generation.then_some(1);
        let duplicates = owner_references::deduplicate(meta);
        self.allocate(caller, None, &mut object, Subresource::Main)?;
        object.prepare_create();
        if let Err(invalid) = refuse_invalid(&object, object.validate_create())
            && !stored_data_source::is_template_copy(caller, &object)
        {
            return Err(invalid.into());
        }
        let mut warnings = self.validate(caller, None, &object, Subresource::Main)?;
        warnings.extend(duplicates);
        Ok(Prepared { warnings, ..Prepared::new(object, None, &self.sealer)? })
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
    pub(crate) fn admit_update(&self, old: &AnyObject, new: AnyObject, part: Subresource) -> Result<Change, Rejection> {
        Ok(self.encode_change(self.settle_update(&CONTROL_PLANE, old, new, part)?, None)?)
    }

    /// The whole object as the write leaves it, which is what mutating policies and webhooks receive. It has the
    /// `managedFields` of `old`.
    pub(crate) fn draft_update(
        &self,
        caller: &Caller,
        old: &AnyObject,
        new: AnyObject,
        part: Subresource,
    ) -> Result<AnyObject, Rejection> {
        let uid = new.uid();
        if !uid.is_empty() && uid != old.uid() {
            let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", old.uid());
            return Err(ApiError::conflict(old.kind(), old.name(), why).into());
        }
        let mut new = if part == Subresource::Main {
            let mut new = new.with_status_of(old);
            keep_metadata(&mut new, old);
            new.prepare_update(old);
            new
        } else {
            written_part(old, &new, part)
        };
        new.set_defaults();
        self.mutate(caller, Some(old), &mut new, part)?;
        if !is_status_report(caller, part) {
            spelling::keep_unchanged(old, &mut new, part);
        }
        Ok(new)
    }

    /// All synchronous steps of an update but the encoding. The object may have been drafted before.
    pub(crate) fn settle_update(
        &self,
        caller: &Caller,
        old: &AnyObject,
        mut new: AnyObject,
        part: Subresource,
    ) -> Result<Settled, Rejection> {
        let owners = new.meta_mut().managed_fields.take();
        let duplicates = owner_references::deduplicate(new.meta_mut()).filter(|_| part == Subresource::Main);
        let mut new = self.draft_update(caller, old, new, part)?;
        self.allocate(caller, Some(old), &mut new, part)?;
        refuse_invalid(&new, new.validate_change(old, part))?;
        let mut warnings = self.validate(caller, Some(old), &new, part)?;
        warnings.extend(duplicates);
        Ok(Settled { warnings, ..Settled::new(old, new, owners) })
    }

    pub(crate) fn encode_change(&self, settled: Settled, spec: Option<&RawSpec<'_>>) -> Result<Change, ApiError> {
        let Settled { mut object, fate, warnings } = settled;
        match fate {
            Fate::Unchanged => Ok(Change::None),
            Fate::Remove => Ok(Change::Remove),
            Fate::Put => {
                object.meta_mut().resource_version = None;
                Ok(Change::Put(Box::new(Prepared { warnings, ..Prepared::new(object, spec, &self.sealer)? })))
            }
        }
    }

    /// Lets plugins append what must commit together with `ops`. Every transaction on objects goes through here.
    ///
    /// # Errors
    /// A plugin's rejection.
    pub fn extend(&self, ops: &mut Vec<Op>) -> Result<(), ApiError> {
        let Some(store) = &self.store else { return Ok(()) };
        PLUGINS.iter().try_for_each(|plugin| plugin.extend(self, store, ops))
    }

    fn request<'a>(&'a self, caller: &'a Caller, old: Option<&'a AnyObject>, part: Subresource) -> Option<Request<'a>> {
        Some(Request { store: self.store.as_ref()?, caller, old, subresource: part })
    }

    pub(super) fn mutate(
        &self,
        caller: &Caller,
        old: Option<&AnyObject>,
        object: &mut AnyObject,
        part: Subresource,
    ) -> Result<(), Rejection> {
        let Some(request) = self.request(caller, old, part) else { return Ok(()) };
        PLUGINS.iter().try_for_each(|plugin| plugin.mutate(&request, object)).map_err(Rejection::by_plugin)
    }

    fn allocate(
        &self,
        caller: &Caller,
        old: Option<&AnyObject>,
        object: &mut AnyObject,
        part: Subresource,
    ) -> Result<(), Rejection> {
        let Some(request) = self.request(caller, old, part) else { return Ok(()) };
        PLUGINS.iter().try_for_each(|plugin| plugin.allocate(&request, object)).map_err(Rejection::by_plugin)
    }

    fn validate(
        &self,
        caller: &Caller,
        old: Option<&AnyObject>,
        object: &AnyObject,
        part: Subresource,
    ) -> Result<Vec<String>, Rejection> {
        let mut warnings = Vec::new();
        if let Some(request) = self.request(caller, old, part) {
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
        self.encode_change(Settled::new(old, new, None), None)
    }

    /// Like [`Admission::prepare_trusted_update`], from the stored version.
    ///
    /// # Errors
    /// [`ApiError::Internal`] if one version cannot be decoded or the other encoded.
    pub fn prepare_trusted_replacement(&self, stored: &Versioned, new: AnyObject) -> Result<Change, ApiError> {
        self.prepare_trusted_update(&decode(stored, &self.sealer)?, new)
    }

    /// Binds a stored Pod to `node`, and lets `edit` change its labels and status. The typed Pod may lack its spec.
    ///
    /// # Errors
    /// Those of [`Admission::prepare_trusted_replacement`].
    pub fn prepare_binding(
        &self,
        stored: &Versioned,
        node: String,
        edit: &dyn Fn(&mut Pod),
    ) -> Result<Change, ApiError> {
        // Server-side apply's ownership needs the whole object.
        if let Some((mut pod, mut spec)) = RawSpec::split(&stored.object.json)
            && spec.node.is_none()
            && pod.metadata.deletion_timestamp.is_none()
            && !is_applied(&pod.metadata)
        {
            spec.node = Some(node);
            edit(&mut pod);
            return Ok(Change::Put(Box::new(Prepared::new(pod.into(), Some(&spec), &self.sealer)?)));
        }
        let mut pod: Pod = super::parse(&stored.object.json)?;
        pod.spec.get_or_insert_default().node_name = Some(node);
        edit(&mut pod);
        self.prepare_trusted_replacement(stored, pod.into())
    }

    /// Splits a stored Pod, if neither defaulting nor a plugin needs its spec for a write to its status.
    pub(crate) fn split_for_status<'a>(&self, stored: &'a Versioned) -> Option<(AnyObject, RawSpec<'a>)> {
        if outdated::may_lack_defaults(self.store.as_ref()?, stored) {
            return None;
        }
        let (mut pod, spec) = RawSpec::split(&stored.object.json)?;
        pod.metadata.resource_version = Some(stored.revision.to_string());
        let pod = pod.into();
        // A removal answers with the whole object.
        (!may_go(&pod)).then_some((pod, spec))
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
            if old.meta().deletion_timestamp.is_none() && self.store.as_ref().is_some_and(has_extension_servers) {
                let finalizers = namespace.spec.get_or_insert_default().finalizers.get_or_insert_default();
                finalizers.push(AGGREGATED_CONTENT.to_owned());
            }
        }
        Prepared::new(new, None, &self.sealer)
    }
}

fn has_extension_servers(store: &Store) -> bool {
    let services = super::stored_in::<APIService>(store, "").unwrap_or_default();
    services.iter().any(|(_, service)| service.spec.as_ref().is_some_and(|spec| spec.service.is_some()))
}

/// A binding does not increase the Pod's generation.
fn is_binding(old: &AnyObject, new: &AnyObject) -> bool {
    let (AnyObject::Pod(old), AnyObject::Pod(new)) = (old, new) else { return false };
    is_bound(new) && !is_bound(old)
}

fn is_bound(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()).is_some_and(|name| !name.is_empty())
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
    ApiError::refuse_invalid(object.kind(), object.name(), causes)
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
