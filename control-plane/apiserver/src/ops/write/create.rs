//! Create: generated names, and Namespaces that must be there and stay.

use rand::RngExt as _;
use sha2::{Digest as _, Sha256};
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::{AnyObject, Resource};
use trellis_store::{Key, Op, Stored, Versioned, When};
use uuid::Uuid;

use super::document::{Document, Form};
use super::{FieldOptions, WriteRequest};
use crate::admission::{Operation, Rejection, random_uid};
use crate::auth::{Rule, Verb};
use crate::encode::{decode, key_of};
use crate::ops::review::Reviewer;
use crate::ops::{Answer, ApiError, Call, Committed, Effect, Ops, Part, Target, WRITE_ATTEMPTS, now};

/// Letters of generated suffixes: no vowels, so no words (Kubernetes' `rand.SafeEncodeString`).
const SUFFIX_ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
/// Length of generated suffixes, as in Kubernetes.
const SUFFIX_LEN: usize = 5;
/// Longest `generateName` that is kept: the whole must fit a DNS label.
const MAX_PREFIX: usize = 63 - SUFFIX_LEN;

/// Attempts of a create whose preconditions fail. Creates in one Namespace can contend for its quota.
const CREATE_ATTEMPTS: usize = 64;

/// The outcome of one attempt.
enum Attempt {
    Created(Answer),
    /// The generated name is taken.
    NameTaken,
    /// The Namespace, or something that a plugin read, has changed.
    Stale,
}

/// Where another attempt gets the object, which admission consumes.
pub(super) enum Source<'a> {
    /// A request whose field manager is not recorded yet.
    Body {
        manager: &'a str,
        decode: &'a (dyn Fn() -> Result<AnyObject, ApiError> + Sync),
    },
    Copy(AnyObject),
}

/// What all attempts of one create share.
struct Creation<'a> {
    call: Call<'a>,
    rule: Rule,
    reviewer: Option<Box<Reviewer<'a>>>,
    manager: Option<&'a str>,
    generates_name: bool,
    /// Refused only after admission, whose denial takes precedence in Kubernetes.
    has_resource_version: bool,
    uid: Uuid,
    now: Timestamp,
}

impl Ops {
    pub(super) async fn create(&self, call: Call<'_>, request: WriteRequest<'_>) -> Result<Answer, ApiError> {
        let decode = || Document::new(call.target, request, Form::Whole, Part::Main, self.linter())?.decode_body();
        let (mut object, warnings) = decode()?;
        let manager = request.fields.map(FieldOptions::manager).transpose()?;
        if manager.is_none() {
            object.meta_mut().managed_fields = None;
        }
        let decode_again = || decode().map(|(object, _)| object);
        let source = manager.as_deref().map(|manager| Source::Body { manager, decode: &decode_again });
        let mut answer = self.create_object(call, object, source).await?;
        answer.warnings.splice(..0, warnings);
        Ok(answer)
    }

    /// Admits and stores a new object with its `managedFields`. Without a `source`, it keeps a copy for other attempts.
    pub(super) async fn create_object(
        &self,
        call: Call<'_>,
        mut object: AnyObject,
        mut source: Option<Source<'_>>,
    ) -> Result<Answer, ApiError> {
        let target = &place(&mut object, call.target)?;
        let rule = self.rule(call.caller, Verb::Create, target)?;
        let call = Call::new(call.caller, target, call.options);
        self.require_served(target.kind).await?;
        let has_resource_version = !matches!(object.meta().resource_version.as_deref(), None | Some("" | "0"));
        let reviewer = Reviewer::new(self, call.attributes(Operation::Create, ""));
        // Webhooks see the owner, who does not own the label that a Namespace gets from a generated name.
        let records_first = reviewer.is_some() || target.kind == Resource::Namespace;
        if let Some(Source::Body { manager, .. }) = source.take_if(|_| records_first) {
            self.admission().default_new(&mut object, Some(manager));
        }
        if let Some(reviewer) = &reviewer {
            match Box::pin(self.mutate_new(&call, &rule, reviewer, &object)).await {
                Ok(mutated) => object = mutated,
                Err(error) => return Box::pin(self.replayed_or(&call, object, error)).await,
            }
        }
        let source = source.unwrap_or_else(|| Source::Copy(object.clone()));
        let manager = if let Source::Body { manager, .. } = source { Some(manager) } else { None };
        let (mut name, generates_name) = (object.name().to_owned(), object.name().is_empty());
        let mut creation = Creation {
            call,
            rule,
            reviewer,
            manager,
            generates_name,
            has_resource_version,
            uid: random_uid(),
            now: now(),
        };
        let (mut names_taken, mut named_for, mut fresh) = (0, None, false);
        for _ in 0..CREATE_ATTEMPTS {
            // The request id changes only with the name, so a client that retries finds the object it created.
            let request_id = creation.call.request_id(names_taken)?;
            if generates_name && named_for.replace(names_taken) != Some(names_taken) {
                name = generate_name(&object, request_id.as_deref());
            }
            object.meta_mut().name = Some(name.clone());
            match self.try_create(&mut creation, object, request_id).await {
                Ok(Attempt::Created(answer)) => return Ok(creation.call.warned(answer)),
                Ok(Attempt::NameTaken) if names_taken + 1 < WRITE_ATTEMPTS => names_taken += 1,
                Ok(Attempt::NameTaken) => {
                    let prefix = &name[..name.len() - SUFFIX_LEN];
                    let message = format!("no free name found in {WRITE_ATTEMPTS} tries for generateName {prefix:?}");
                    return Err(ApiError::conflict(target.kind, "", message));
                }
                Err(rejection) if fresh || !rejection.depends_on_store => return Err(rejection.error),
                Ok(Attempt::Stale) | Err(_) => {
                    self.backend().read_barrier().await?;
                    fresh = true;
                }
            }
            object = match &source {
                Source::Body { decode, .. } => decode()?,
                Source::Copy(object) => object.clone(),
            };
            object.meta_mut().namespace = target.kind.namespaced().then(|| target.namespace.clone());
        }
        let why = "too many concurrent changes to its Namespace, quota or allocations; try again";
        Err(ApiError::conflict(target.kind, &name, why))
    }

    /// Runs the mutating policies and webhooks, once for all attempts.
    async fn mutate_new(
        &self,
        call: &Call<'_>,
        rule: &Rule,
        reviewer: &Reviewer<'_>,
        object: &AnyObject,
    ) -> Result<AnyObject, ApiError> {
        self.namespace_check(call.target.kind, &call.target.namespace).await?;
        let draft = || {
            let mut draft = object.clone();
            self.admission().draft_create(call.caller, &mut draft).map_err(|rejection| rejection.error)?;
            self.allows_change(call.caller, call.target, rule, None, &draft).map(|()| draft)
        };
        let draft = match draft() {
            Ok(draft) => draft,
            // This replica may only be behind.
            Err(_) => {
                self.backend().read_barrier().await?;
                draft()?
            }
        };
        reviewer.mutate(draft, None).await
    }

    /// The answer to a repeated request that has already succeeded; otherwise `error`.
    async fn replayed_or(&self, call: &Call<'_>, mut object: AnyObject, error: ApiError) -> Result<Answer, ApiError> {
        let request_id = call.request_id(0)?;
        let revisions = request_id.as_ref().and_then(|id| self.store().remembered(id)).ok_or(error)?;
        if object.name().is_empty() {
            object.meta_mut().name = Some(generate_name(&object, request_id.as_deref()));
        }
        self.replayed(call.target.kind, &key_of(call.target.kind, object.namespace(), object.name()), &revisions).await
    }

    async fn try_create(
        &self,
        creation: &mut Creation<'_>,
        object: AnyObject,
        request_id: Option<String>,
    ) -> Result<Attempt, Rejection> {
        let Creation { ref call, ref rule, ref mut reviewer, manager, generates_name, has_resource_version, uid, now } =
            *creation;
        let kind = call.target.kind;
        let key = key_of(kind, object.namespace(), object.name());
        let name_taken = || if generates_name { Ok(Attempt::NameTaken) } else { Err(self.taken(kind, &key).into()) };
        // A retried create is answered before anything can reject it, such as its own allocations.
        if let Some(revisions) = request_id.as_ref().and_then(|id| self.store().remembered(id)) {
            return Ok(Attempt::Created(Box::pin(self.replayed(kind, &key, &revisions)).await?));
        }
        // Read before plugins read the Namespace, so that the precondition covers what they saw.
        let namespace = self.namespace_check(kind, &key.namespace).await;
        let mut prepared = self.admission().admit_new(call.caller, object, manager, uid, now)?;
        if let Some(reviewer) = reviewer {
            // The caller's own changes were checked before webhooks added theirs.
            self.auth().prevent_escalation(call.caller, None, &prepared.object)?;
            Box::pin(reviewer.validate(&prepared.object, None)).await?;
        } else {
            self.allows_change(call.caller, call.target, rule, None, &prepared.object).map_err(Rejection::by_plugin)?;
        }
        if has_resource_version {
            let why = "resourceVersion should not be set on objects to be created";
            return Err(ApiError::BadRequest(why.into()).into());
        }
        self.context().convert_for_storage(&mut prepared).await?;
        // The answer needs no index.
        let index = std::mem::take(&mut prepared.stored.index);
        let put = Op::Put { key: key.clone(), when: When::Absent, object: Stored { index, ..prepared.stored.clone() } };
        let mut ops = std::iter::once(put).chain(namespace?).collect();
        let extended = self.admission().extend(&mut ops).map_err(Rejection::by_plugin);
        if (call.options.dry_run || extended.is_err()) && self.store().get(&key).is_some() {
            return name_taken();
        }
        extended?;
        let revision = if call.options.dry_run {
            0
        } else {
            match self.propose(request_id, ops).await? {
                Committed::Done { revisions, replayed: true } => {
                    return Ok(Attempt::Created(Box::pin(self.replayed(kind, &key, &revisions)).await?));
                }
                Committed::Done { revisions, .. } => revisions.first().copied().unwrap_or_default(),
                Committed::Failed { op: 0, .. } => return name_taken(),
                Committed::Failed { .. } => return Ok(Attempt::Stale),
            }
        };
        Ok(Attempt::Created(Self::answer_prepared(prepared, revision, Effect::Created)))
    }

    /// The refusal of a name that another object has, perhaps not for long.
    fn taken(&self, kind: Resource, key: &Key) -> ApiError {
        let other = self.store().get(key).and_then(|other| decode(&other, self.sealer()).ok());
        let terminating = other.is_some_and(|other| other.meta().deletion_timestamp.is_some());
        ApiError::AlreadyExists { plural: kind.qualified_plural(), name: key.name.clone(), terminating }
    }

    /// The answer to a create that was done before: the object as it is now.
    async fn replayed(&self, kind: Resource, key: &Key, revisions: &[u64]) -> Result<Answer, ApiError> {
        match self.store().get(key) {
            Some(object) if revisions.first() == Some(&object.create_revision) => {
                self.answer_in(kind, object, Effect::Created).await
            }
            Some(_) => Err(ApiError::already_exists(kind, &key.name)),
            None => Err(ApiError::not_found(kind, &key.name)),
        }
    }

    /// The condition that a new object's Namespace is there and stays as it is: once it
    /// terminates, its revision has changed, so nothing is made in it behind its controller's
    /// back.
    ///
    /// # Errors
    /// [`ApiError::NotFound`] and [`ApiError::Forbidden`] for the Namespace.
    pub(crate) async fn namespace_check(&self, kind: Resource, namespace: &str) -> Result<Option<Op>, ApiError> {
        if !kind.namespaced() {
            return Ok(None);
        }
        let key = key_of(Resource::Namespace, "", namespace);
        let terminating = |found: &Versioned| found.object.index.field("status.phase") == Some("Terminating");
        let mut found = self.store().get(&key);
        if found.as_deref().is_none_or(terminating) {
            // It may only be newer than this replica: made, or made anew.
            self.backend().read_barrier().await?;
            found = self.store().get(&key);
        }
        let found = found.ok_or_else(|| ApiError::not_found(Resource::Namespace, namespace))?;
        if terminating(&found) {
            return Err(ApiError::NamespaceTerminating { kind, namespace: namespace.to_owned() });
        }
        Ok(Some(Op::Check { key, when: When::Revision(found.revision) }))
    }
}

/// Brings the identity in the request and in the object together; the object's Namespace is
/// `default` when neither says one.
pub(in crate::ops) fn place(object: &mut AnyObject, target: &Target) -> Result<Target, ApiError> {
    let kind = target.kind;
    let meta = object.meta_mut();
    let name = agree("name", &target.name, meta.name.as_deref())?;
    if name.is_empty() && meta.generate_name.as_deref().unwrap_or_default().is_empty() {
        return Err(ApiError::BadRequest(format!(
            "the {kind} has no name: metadata.name or metadata.generateName is required"
        )));
    }
    let namespace = if kind.namespaced() {
        let said = agree("namespace", &target.namespace, meta.namespace.as_deref())?;
        if said.is_empty() { "default".to_owned() } else { said }
    } else {
        String::new()
    };
    meta.namespace = kind.namespaced().then(|| namespace.clone());
    meta.name = (!name.is_empty()).then(|| name.clone());
    Ok(Target { kind, namespace, name })
}

pub(super) fn agree(what: &str, asked: &str, said: Option<&str>) -> Result<String, ApiError> {
    let said = said.unwrap_or_default();
    if !asked.is_empty() && !said.is_empty() && asked != said {
        return Err(ApiError::BadRequest(format!(
            "the {what} of the provided object ({said:?}) does not match the {what} sent on the \
             request ({asked:?})"
        )));
    }
    Ok(if asked.is_empty() { said } else { asked }.to_owned())
}

/// Appends a suffix: random, or drawn from the request id, so that a retried create names the
/// same object.
fn generate_name(object: &AnyObject, request_id: Option<&str>) -> String {
    let bytes: [u8; SUFFIX_LEN] = match request_id {
        Some(id) => {
            let digest = Sha256::digest(id.as_bytes());
            std::array::from_fn(|i| digest[i])
        }
        None => rand::rng().random(),
    };
    let prefix = object.meta().generate_name.clone().unwrap_or_default();
    let prefix: String = prefix.chars().take(MAX_PREFIX).collect();
    let letter = |b: &u8| char::from(SUFFIX_ALPHABET[usize::from(*b) % SUFFIX_ALPHABET.len()]);
    let suffix: String = bytes.iter().map(letter).collect();
    format!("{prefix}{suffix}")
}
