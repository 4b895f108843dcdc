//! From planned writes to one fenced transaction: admission, encoding, proposal.

mod review;

use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::jiff::Timestamp;
use trellis_apiserver::admission::{FOREGROUND, has_finalizers};
use trellis_apiserver::ops::encode::{decode, decode_as, encode, key_of};
use trellis_apiserver::ops::{Admission, ApiError, Backend, Change, Ops};
use trellis_model::{AnyObject, Subresource};
use trellis_store::{Command, LimitExceeded, Op, OpError, Outcome, SysWhen, Versioned, When};

use crate::plan::mark_scheduled;
use crate::{MetaEdit, ObjectKey, Write};

/// What became of a transaction.
#[derive(Debug)]
pub enum Written {
    /// Applied; nothing in it is newer than this revision.
    Done(u64),
    /// A precondition of this write (index into the transaction) did not hold: plan again.
    Conflict(usize, OpError),
    /// This leader's term is over.
    Fenced,
    /// Not now, or never; the text says why, naming the object.
    Failed(WriteError),
}

impl Written {
    /// The object that admission refused (validation, quota, Pod security), and why.
    pub fn refusal(&self) -> Option<(&ObjectKey, &ApiError)> {
        match self {
            Self::Failed(WriteError::Refused { key, source }) => Some((key, source)),
            _ => None,
        }
    }
}

/// Why a transaction was not applied.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The object was refused by admission: planning the same again is useless.
    #[error("{key} is refused: {source}")]
    Refused {
        /// The object.
        key: ObjectKey,
        /// Why.
        source: ApiError,
    },
    /// The proposal did not come through.
    #[error("transaction of {writes} writes ({first}, …) was not committed: {source}")]
    NotCommitted {
        /// How many writes.
        writes: usize,
        /// The first object.
        first: ObjectKey,
        /// Why.
        source: ApiError,
    },
    /// It is more than the store takes at a time.
    #[error("transaction of {writes} writes ({first}, …) is too large: {limit}")]
    TooLarge {
        /// How many writes.
        writes: usize,
        /// The first object.
        first: ObjectKey,
        /// Which limit.
        limit: LimitExceeded,
    },
    /// The state machine refused it whole.
    #[error("transaction of {writes} writes ({first}, …) was refused: {why}")]
    RefusedWhole {
        /// How many writes.
        writes: usize,
        /// The first object.
        first: ObjectKey,
        /// Why.
        why: String,
    },
}

/// Commits transactions of the controllers.
pub trait ClusterWriter: Send + Sync + 'static {
    /// All of `writes` or nothing, fenced by `term`.
    fn commit(&self, writes: Vec<Write>, term: u64) -> BoxFuture<'_, Written>;

    /// Like [`ClusterWriter::commit`], for a controller that admission webhooks and policies can name.
    fn commit_for<'a>(&'a self, _author: Author<'a>, writes: Vec<Write>, term: u64) -> BoxFuture<'a, Written> {
        self.commit(writes, term)
    }
}

/// The controller that planned a transaction.
#[derive(Clone, Copy)]
pub struct Author<'a> {
    /// Its name.
    pub controller: &'static str,
    /// Called if the transaction has to wait for a webhook.
    pub on_waiting: &'a (dyn Fn() + Sync),
}

/// The real one: admits as the API does, and proposes.
#[derive(Clone)]
pub struct AdmittedWriter {
    backend: Arc<dyn Backend>,
    admission: Admission,
    ops: Ops,
}

impl std::fmt::Debug for AdmittedWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AdmittedWriter").finish_non_exhaustive()
    }
}

impl AdmittedWriter {
    /// A writer that proposes to `backend`.
    pub fn new(backend: Arc<dyn Backend>, admission: Admission) -> Self {
        let ops = Ops::with_admission(Arc::clone(&backend), admission);
        Self { backend, admission: ops.admission().clone(), ops }
    }

    /// The operation that does it; `None`: it was planned from a version that is no more.
    fn prepare(&self, key: &ObjectKey, write: Write, now: Timestamp) -> Result<Option<Op>, ApiError> {
        match write {
            Write::Create(object) => {
                let p = self.admission.prepare_create(object, now)?;
                Ok(Some(Op::Put { key: p.key, when: When::Absent, object: p.stored }))
            }
            Write::Record(object) => self.record(object, now),
            Write::Update { object, revision } => {
                self.change(key, revision, |stored| self.admission.prepare_trusted_replacement(stored, object))
            }
            Write::Bind { revision, node_name, node, time, .. } => self.change(key, revision, |stored| {
                self.admission.prepare_binding(stored, node_name, &|pod| mark_scheduled(pod, node.as_deref(), &time))
            }),
            Write::EditMeta { revision, edit, .. } => self.change(key, revision, |stored| {
                let old = decode(stored, self.admission.sealer())?;
                self.admission.prepare_trusted_update(&old, edited(&old, &edit))
            }),
            Write::Reindex { revision, .. } => self.reindex(key, revision),
            Write::Terminate { revision, foreground, .. } => self.terminate(key, revision, foreground, now),
            Write::Delete { uid, revision, .. } => {
                let when = match (uid.as_str(), revision) {
                    ("", None) => When::Always,
                    ("", Some(r)) => When::Revision(r),
                    (u, None) => When::Uid(u.to_owned()),
                    (u, Some(r)) => When::RevisionAndUid(r, u.to_owned()),
                };
                Ok(Some(Op::Delete { key: store_key(key), when }))
            }
            Write::Check { revision, .. } => {
                Ok(Some(Op::Check { key: store_key(key), when: When::Revision(revision) }))
            }
            // Not an object's: `raised` makes it, behind all others.
            Write::Raise { .. } => Ok(None),
        }
    }

    fn record(&self, object: AnyObject, now: Timestamp) -> Result<Option<Op>, ApiError> {
        let key = key_of(object.kind(), object.namespace(), object.name());
        if let Some(old) = self.backend.store().get(&key) {
            let old = decode(&old, self.admission.sealer())?;
            if let Change::Put(p) = self.admission.prepare_trusted_update(&old, object.clone())? {
                return Ok(Some(Op::Put { key, when: When::Always, object: p.stored }));
            }
        }
        let p = self.admission.prepare_create(object, now)?;
        Ok(Some(Op::Put { key: p.key, when: When::Always, object: p.stored }))
    }

    fn change(
        &self,
        key: &ObjectKey,
        revision: u64,
        change: impl FnOnce(&Versioned) -> Result<Change, ApiError>,
    ) -> Result<Option<Op>, ApiError> {
        let (key, when) = (store_key(key), When::Revision(revision));
        let Some(stored) = self.backend.store().get(&key).filter(|stored| stored.revision == revision) else {
            return Ok(None);
        };
        Ok(match change(&stored)? {
            Change::Put(p) => Some(Op::Put { key, when, object: p.stored }),
            Change::Remove => Some(Op::Delete { key, when }),
            Change::None => Some(Op::Check { key, when }),
        })
    }

    /// Controllers' updates are trusted, but they do not know the rules in a custom resource's schema.
    async fn validate_custom(&self, object: &AnyObject, revision: u64) -> Result<(), ApiError> {
        let (store, key) = (self.backend.store(), key_of(object.kind(), object.namespace(), object.name()));
        let Some(old) = store.get(&key).filter(|old| old.revision == revision) else { return Ok(()) };
        let Some(definition) = self.admission.catalog().of_kind(store, &key.group, &key.kind) else { return Ok(()) };
        let Some(kind) = definition.resources().find(|kind| kind.api_version() == object.api_version()) else {
            return Ok(());
        };
        definition.compile().await;
        let new = AnyObject::decode(kind, &object.encode()).map_err(|error| ApiError::Internal(error.to_string()))?;
        let causes = new.validate_change(&decode_as(kind, &old, self.admission.sealer())?, Subresource::Main);
        ApiError::refuse_invalid(kind, &key.name, causes)
    }

    fn reindex(&self, key: &ObjectKey, revision: u64) -> Result<Option<Op>, ApiError> {
        let Some(mut object) = self.old(key, revision)? else { return Ok(None) };
        object.meta_mut().resource_version = None;
        let object = encode(&object, self.admission.sealer())?.stored;
        Ok(Some(Op::Put { key: store_key(key), when: When::Revision(revision), object }))
    }

    fn terminate(
        &self,
        key: &ObjectKey,
        revision: u64,
        foreground: bool,
        now: Timestamp,
    ) -> Result<Option<Op>, ApiError> {
        let Some(old) = self.old(key, revision)? else { return Ok(None) };
        let (key, when) = (store_key(key), When::Revision(revision));
        if !foreground && !has_finalizers(&old) {
            return Ok(Some(Op::Delete { key, when }));
        }
        let p = self.admission.prepare_termination(&old, now, 0, foreground.then_some(FOREGROUND))?;
        Ok(Some(Op::Put { key, when, object: p.stored }))
    }

    /// The version that a write was planned from; `None`: there is another one now.
    fn old(&self, key: &ObjectKey, revision: u64) -> Result<Option<AnyObject>, ApiError> {
        match self.backend.store().get(&store_key(key)) {
            Some(v) if v.revision == revision => decode(&v, self.admission.sealer()).map(Some),
            _ => Ok(None),
        }
    }

    /// The counter's next value, on condition that nobody else raised it; `None`: it is high enough.
    fn raised(&self, write: &Write) -> Option<Op> {
        let Write::Raise { counter, above, to, .. } = write else { return None };
        let found = self.backend.store().sys_get(counter);
        let value = found.as_ref().map_or(0, |v| count_of(&v.value));
        let when = found.map_or(SysWhen::Absent, |v| SysWhen::Revision(v.revision));
        let put = || Op::SysPut { key: counter.clone(), when, value: to.to_string().into() };
        (value <= *above).then(put)
    }

    async fn run(&self, author: Author<'_>, writes: Vec<Write>, term: u64) -> Written {
        let now = Timestamp::now();
        let Some(first) = writes.first().map(Write::key) else { return Written::Done(0) };
        let (raises, writes): (Vec<_>, Vec<_>) = writes.into_iter().partition(|w| matches!(w, Write::Raise { .. }));
        let count = writes.len();
        let selected = review::select(&self.ops, author.controller, &writes);
        let mut admitted = Vec::new();
        if !selected.is_empty() {
            (author.on_waiting)();
            match Box::pin(review::run(&self.ops, author.controller, &writes, selected, now)).await {
                Ok(objects) => admitted = objects,
                Err(refusal) => return Written::Failed(refusal),
            }
        }
        let mut ops = Vec::with_capacity(count);
        let keys: Vec<ObjectKey> = writes.iter().map(Write::key).collect();
        for (i, (write, key)) in writes.into_iter().zip(&keys).enumerate() {
            if let Some(prepared) = admitted.get_mut(i).and_then(Option::take) {
                ops.push(Op::Put { key: prepared.key, when: When::Absent, object: prepared.stored });
                continue;
            }
            if let Write::Update { object: object @ AnyObject::Custom(_), revision } = &write
                && let Err(source) = Box::pin(self.validate_custom(object, *revision)).await
            {
                return Written::Failed(WriteError::Refused { key: key.clone(), source });
            }
            match self.prepare(key, write, now) {
                Ok(Some(op)) => ops.push(op),
                Ok(None) => return Written::Conflict(i, OpError::RevisionMismatch),
                Err(source) => return Written::Failed(WriteError::Refused { key: key.clone(), source }),
            }
        }
        if let Err(source) = self.admission.extend(&mut ops) {
            let is_named = |key: &ObjectKey| match &source {
                ApiError::QuotaExceeded { kind, name, .. } => key.kind == *kind && *key.name == **name,
                ApiError::Forbidden { what, .. } => *what == format!("{} {:?}", key.kind.qualified_plural(), key.name),
                _ => false,
            };
            let named = keys.into_iter().find(is_named);
            return Written::Failed(WriteError::Refused { key: named.unwrap_or(first), source });
        }
        ops.extend(raises.iter().filter_map(|w| self.raised(w)));
        if ops.is_empty() {
            return Written::Done(0);
        }
        let millis = u64::try_from(now.as_millisecond()).unwrap_or(0);
        match self.backend.propose(Command::new(millis, ops).fenced(term)).await {
            // What was freed or counted beside the objects has revisions of its own.
            Ok(Outcome::Done { revisions, .. }) => Written::Done(revisions.into_iter().take(count).max().unwrap_or(0)),
            Ok(Outcome::Failed { op, why, .. }) => Written::Conflict(op.min(count.saturating_sub(1)), why),
            Ok(Outcome::FencedOut { .. }) => Written::Fenced,
            Ok(Outcome::TooLarge(limit)) | Err(ApiError::TooLarge(limit)) => {
                Written::Failed(WriteError::TooLarge { writes: count, first, limit })
            }
            Ok(Outcome::Refused(why)) => Written::Failed(WriteError::RefusedWhole { writes: count, first, why }),
            Err(source) => Written::Failed(WriteError::NotCommitted { writes: count, first, source }),
        }
    }
}

impl ClusterWriter for AdmittedWriter {
    fn commit(&self, writes: Vec<Write>, term: u64) -> BoxFuture<'_, Written> {
        self.commit_for(Author { controller: "control-plane", on_waiting: &|| {} }, writes, term)
    }

    fn commit_for<'a>(&'a self, author: Author<'a>, writes: Vec<Write>, term: u64) -> BoxFuture<'a, Written> {
        Box::pin(self.run(author, writes, term))
    }
}

/// A counter of the system keyspace.
pub fn count_of(value: &[u8]) -> u64 {
    std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn store_key(key: &ObjectKey) -> trellis_store::Key {
    key_of(key.kind, &key.namespace, &key.name)
}

fn edited(old: &AnyObject, edit: &MetaEdit) -> AnyObject {
    let mut new = old.clone();
    let meta = new.meta_mut();
    if let Some(owners) = &mut meta.owner_references {
        owners.retain(|o| !edit.drop_owners.contains(&o.uid));
    }
    meta.owner_references = meta.owner_references.take().filter(|o| !o.is_empty());
    if let (Some(list), Some(gone)) = (&mut meta.finalizers, &edit.drop_finalizer) {
        list.retain(|f| f != gone);
    }
    meta.finalizers = meta.finalizers.take().filter(|f| !f.is_empty());
    new
}
