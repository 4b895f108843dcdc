//! What the API's operations do, apart from how they arrive: authorise → default → validate →
//! admit → store. Knows nothing of gRPC; the services in `api/` and the controllers use it alike.
//!
//! Each operation takes the caller, a [`Target`] and its own arguments, and answers JSON that is
//! ready to be sent. Writes are conditional on what was read, and tried again a bounded number
//! of times where the client asked for no revision of its own.
//!
//! [`Ops::write`] creates and changes objects. It and the function that removes one return boxed futures. An
//! `async fn` would be compiled again in every crate that awaits it.

mod access;
mod actions;
pub mod admit;
mod contention;
mod continue_token;
mod custom;
pub mod delete;
mod evict;
mod projection;
mod read;
mod review;
pub mod scale;
mod select;
#[cfg(test)]
mod tests;
mod watch;
mod write;

use std::sync::{Arc, Weak};

pub use crate::admission::{Admission, Change, Prepared, WriteOptions, ownership};
use bytes::Bytes;
use contention::WriteQueues;
use projection::Projections;
pub use read::{ListArgs, Listed};
pub use select::{SelectArgs, Selection};
use sha2::{Digest as _, Sha256};
pub use trellis_model::Subresource as Part;
use trellis_model::{AnyObject, Resource};
use trellis_proto::pki;
use trellis_store::{Command, Key, Op, OpError, Outcome, Store, Versioned};
pub use watch::{WatchArgs, WatchBatches, WatchItem, WatchKind, WatchStream};
pub use write::{Action, FieldOptions, PatchType, WriteRequest};

use crate::admission::{Attributes, Context, Operation};
use crate::auth::{Auth, Caller};
pub use crate::backend::{Backend, InMemory};
pub use crate::body::{FieldValidation, yaml_to_json};
pub(crate) use crate::clock::now;
pub use crate::clock::now_millis;
pub use crate::encode;
pub use crate::error::{ApiError, Denial, fitting};
pub use crate::seal::Sealer;
pub use crate::target::Target;

/// Attempts of a write that lost a race which is unlikely to repeat.
pub const WRITE_ATTEMPTS: usize = 8;
/// Attempts of a write without preconditions to an object that others keep changing. Each failure is another's success.
const CONTENDED_ATTEMPTS: usize = 512;
/// Longest request id a client may choose; the caller's name is put before it.
const MAX_CLIENT_REQUEST_ID: usize = 128;

/// What Apply did, and in general whether a write changed something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Made.
    Created,
    /// Changed.
    Configured,
    /// Was so already.
    Unchanged,
}

/// An object as it is answered.
#[derive(Debug, Clone)]
pub struct Answer {
    /// Its identity.
    pub key: Key,
    /// Its revision.
    pub revision: u64,
    /// Its JSON, metadata.resourceVersion included.
    pub json: Bytes,
    /// What a person should see.
    pub warnings: Vec<String>,
    /// What a write did.
    pub effect: Effect,
}

impl Answer {
    /// To an update that removed the last finalizer of `stored`, and the object with it.
    fn of_removed(stored: &Versioned, json: Bytes) -> Self {
        Self {
            key: stored.key.clone(),
            revision: stored.revision,
            json,
            warnings: Vec::new(),
            effect: Effect::Configured,
        }
    }

    /// To a write that was done before and whose object is gone: its identity is all that is known.
    pub fn of_gone(target: &Target) -> Self {
        let Target { kind, namespace, name } = target;
        let mut object =
            serde_json::json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": name}});
        if kind.namespaced() {
            object["metadata"]["namespace"] = namespace.as_str().into();
        }
        let json = object.to_string().into();
        Self { key: target.key(), revision: 0, json, warnings: Vec::new(), effect: Effect::Configured }
    }
}

/// The operations; cheap to clone.
#[derive(Clone)]
pub struct Ops {
    inner: Arc<Inner>,
}

/// Does not keep the operations alive.
#[derive(Debug, Clone)]
pub struct WeakOps(Weak<Inner>);

impl WeakOps {
    /// `None` once every [`Ops`] has been dropped.
    pub fn upgrade(&self) -> Option<Ops> {
        self.0.upgrade().map(|inner| Ops { inner })
    }
}

struct Inner {
    context: Context,
    projections: Projections,
    write_queues: WriteQueues,
}

impl std::fmt::Debug for Ops {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ops").finish_non_exhaustive()
    }
}

/// What the state machine said to a command that reached it.
enum Committed {
    Done { revisions: Vec<u64>, replayed: bool },
    Failed { op: usize, why: OpError },
}

/// Who writes to which object, and how.
#[derive(Debug, Clone, Copy)]
pub struct Call<'a> {
    caller: &'a Caller,
    target: &'a Target,
    options: &'a WriteOptions,
}

impl<'a> Call<'a> {
    /// A user's `caller` comes from [`Ops::authorize`].
    pub fn new(caller: &'a Caller, target: &'a Target, options: &'a WriteOptions) -> Self {
        Self { caller, target, options }
    }

    fn attributes(&self, operation: Operation, subresource: &'a str) -> Attributes<'a> {
        Attributes { subresource, ..Attributes::new(self.caller, operation, self.target, self.options) }
    }

    /// Adds the warnings of webhooks and policies.
    fn warned(&self, mut answer: Answer) -> Answer {
        answer.warnings.extend(self.options.notes.warnings());
        answer
    }

    /// The request id in the state machine's one space: nobody can name another caller's.
    fn request_id(&self, attempt: usize) -> Result<Option<String>, ApiError> {
        let id = &self.options.request_id;
        if id.is_empty() {
            return Ok(None);
        }
        if id.len() > MAX_CLIENT_REQUEST_ID {
            let message = format!("the request id has {} bytes, the limit is {MAX_CLIENT_REQUEST_ID}", id.len());
            return Err(ApiError::BadRequest(message));
        }
        // A user's name can be of any length.
        let caller = match self.caller {
            Caller::User(user) => format!("user:{}", pki::hex(&Sha256::digest(&user.info().name)[..16])),
            other => other.to_string(),
        };
        Ok(Some(if attempt == 0 { format!("{caller}/{id}") } else { format!("{caller}/{id}/{attempt}") }))
    }
}

impl Ops {
    /// Operations on a backend, sealing Secrets with `sealer`.
    pub fn new(backend: Arc<dyn Backend>, sealer: Sealer) -> Self {
        Self::with_admission(backend, Admission::new(sealer))
    }

    /// Binds the request ID to an action and its target, so that another write with that ID is not taken for a retry.
    pub fn scope_request_id(&self, caller: &Caller, action: [&str; 2], target: &Target, options: &mut WriteOptions) {
        let Ok(Some(id)) = (Call { caller, target, options }).request_id(0) else { return };
        let Target { kind, namespace, name, .. } = target;
        let scope = [action[0], action[1], kind.group(), kind.name(), namespace, name, &id].join("\0");
        options.request_id = pki::hex(&Sha256::digest(scope)[..16]);
    }

    /// Operations that share the custom kinds and the webhook client of `admission`.
    pub fn with_admission(backend: Arc<dyn Backend>, admission: Admission) -> Self {
        let context = Context::new(backend, admission);
        let inner = Inner { context, projections: Projections::default(), write_queues: WriteQueues::default() };
        Self { inner: Arc::new(inner) }
    }

    /// A handle for something that the operations own.
    pub fn downgrade(&self) -> WeakOps {
        WeakOps(Arc::downgrade(&self.inner))
    }

    fn context(&self) -> &Context {
        &self.inner.context
    }

    /// Tokens, and decisions on access.
    pub fn auth(&self) -> &Auth {
        self.context().auth()
    }

    /// The local replica.
    pub fn store(&self) -> &Store {
        self.context().store()
    }

    /// Proposes, and waits for freshness.
    pub fn backend(&self) -> &dyn Backend {
        self.context().backend()
    }

    /// Admits objects, for those who write transactions of their own.
    pub fn admission(&self) -> &Admission {
        self.context().admission()
    }

    fn sealer(&self) -> &Sealer {
        self.admission().sealer()
    }

    fn answer(&self, object: &Versioned, effect: Effect) -> Result<Answer, ApiError> {
        Ok(Answer {
            key: object.key.clone(),
            revision: object.revision,
            json: self.sealer().json_at(object, object.revision)?,
            warnings: Vec::new(),
            effect,
        })
    }

    /// The JSON of an object that an update removes instead of storing it. It has the revision of `stored`.
    fn removed_json(&self, mut object: AnyObject, stored: &Versioned) -> Result<Bytes, ApiError> {
        object.meta_mut().resource_version = None;
        let encoded = encode::encode(&object, self.sealer())?;
        Ok(trellis_store::splice_revision(&encoded.plain, encoded.stored.splice_at, stored.revision))
    }

    /// The answer for an object just prepared, at `revision`.
    fn answer_prepared(prepared: Prepared, revision: u64, effect: Effect) -> Answer {
        let json = trellis_store::splice_revision(&prepared.plain, prepared.plain_splice_at, revision);
        Answer { key: prepared.key, revision, json, warnings: prepared.warnings, effect }
    }

    /// Refuses a kind that some member does not know yet: an old leader would delete a Namespace without seeing it.
    async fn require_served(&self, kind: Resource) -> Result<(), ApiError> {
        let needed = kind.info().feature_level;
        if self.store().feature_level() < needed {
            // This replica may only be behind.
            self.backend().read_barrier().await?;
        }
        let level = self.store().feature_level();
        if level < needed {
            return Err(ApiError::BadRequest(format!(
                "{} need feature level {needed}, but the cluster is at level {level}: upgrade every control-plane member",
                kind.qualified_plural()
            )));
        }
        Ok(())
    }

    /// Proposes `ops` with what admission plugins add to them.
    async fn commit(&self, request_id: Option<String>, mut ops: Vec<Op>) -> Result<Committed, ApiError> {
        self.admission().extend(&mut ops)?;
        self.propose(request_id, ops).await
    }

    async fn propose(&self, request_id: Option<String>, ops: Vec<Op>) -> Result<Committed, ApiError> {
        let command = Command { request_id, now_millis: now_millis(), fence_term: None, ops };
        command.check_limits()?;
        match self.backend().propose(command).await? {
            Outcome::Done { revisions, replayed } => Ok(Committed::Done { revisions, replayed }),
            Outcome::Failed { op, why, .. } => Ok(Committed::Failed { op, why }),
            Outcome::FencedOut { term } => Err(ApiError::Unavailable {
                why: format!("leadership changed (now term {term}); try again"),
                leader: None,
            }),
            Outcome::TooLarge(limit) => Err(ApiError::TooLarge(limit)),
            Outcome::Refused(why) => Err(ApiError::Internal(why)),
        }
    }

    /// The object now; looks again behind a read barrier before it says that there is none.
    async fn current(&self, target: &Target) -> Result<Arc<Versioned>, ApiError> {
        let key = target.key();
        if let Some(found) = self.store().get(&key) {
            return Ok(found);
        }
        self.backend().read_barrier().await?;
        self.store().get(&key).ok_or_else(|| ApiError::not_found(target.kind, &target.name))
    }
}
