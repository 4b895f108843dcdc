//! Create: generated names, and Namespaces that must be there and stay.

use rand::RngExt as _;
use sha2::{Digest as _, Sha256};
use trellis_model::{AnyObject, Resource};

use super::encode::{decode, key_of};
use super::{
    Answer, ApiError, Call, Committed, Effect, Ops, Prepared, Target, WRITE_ATTEMPTS, WriteOptions, admit, now,
};
use crate::auth::{Caller, Verb};
use crate::store::{Key, Op, Stored, Versioned, When};

/// Letters of generated suffixes: no vowels, so no words (Kubernetes' `rand.SafeEncodeString`).
const SUFFIX_ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
/// Length of generated suffixes, as in Kubernetes.
const SUFFIX_LEN: usize = 5;
/// Longest `generateName` that is kept: the whole must fit a DNS label.
const MAX_PREFIX: usize = 63 - SUFFIX_LEN;

/// What came of one try to create.
enum Tried {
    Created(Answer),
    /// The generated name is taken: the object, to be named and admitted anew.
    Taken(AnyObject),
    /// The Namespace changed meanwhile: the object, to be admitted anew.
    Stale(AnyObject),
}

impl Ops {
    /// Makes an object. `target.name` and `target.namespace` may be empty when the object says
    /// them, or a name is to be generated.
    ///
    /// # Errors
    /// [`ApiError::AlreadyExists`], [`ApiError::Invalid`] with every problem,
    /// [`ApiError::Forbidden`], [`ApiError::NotFound`] for the Namespace.
    pub async fn create(
        &self,
        caller: &Caller,
        target: &Target,
        json: &[u8],
        options: &WriteOptions,
    ) -> Result<Answer, ApiError> {
        let (object, warnings) = admit::read_text(target, json)?;
        if object.meta().resource_version.as_ref().is_some_and(|v| !v.is_empty()) {
            let message = "resourceVersion should not be set on objects to be created";
            return Err(ApiError::BadRequest(message.into()));
        }
        let mut answer = self.create_object(caller, target, object, options).await?;
        answer.warnings = warnings;
        Ok(answer)
    }

    /// Makes an object that is typed already.
    ///
    /// # Errors
    /// Those of [`Ops::create`].
    pub async fn create_object(
        &self,
        caller: &Caller,
        target: &Target,
        mut object: AnyObject,
        options: &WriteOptions,
    ) -> Result<Answer, ApiError> {
        let target = &place(&mut object, target)?;
        let rule = self.rule(caller, Verb::Create, target)?;
        let call = Call { caller, target, options };
        let generated = target.name.is_empty();
        let mut names_taken = 0;
        for attempt in 0..WRITE_ATTEMPTS {
            // As long as the name is the same, so is the request: who repeats it finds what it made.
            let request_id = call.request_id(names_taken)?;
            if generated {
                generate_name(&mut object, request_id.as_deref())?;
            }
            let prepared = self.inner.admission.prepare_create(object, now())?;
            self.allows_change(caller, target, &rule, None, &prepared.object)?;
            object = match self.try_create(&call, prepared, request_id).await? {
                Tried::Created(answer) => return Ok(answer),
                Tried::Taken(object) => {
                    names_taken += 1;
                    object
                }
                Tried::Stale(object) if attempt + 1 < WRITE_ATTEMPTS => object,
                Tried::Stale(_) => return Err(ApiError::modified(Resource::Namespace, &target.namespace)),
            };
        }
        let message = format!(
            "no free name found in {WRITE_ATTEMPTS} tries for generateName {:?}",
            object.meta().generate_name.as_deref().unwrap_or_default()
        );
        Err(ApiError::conflict(target.kind, "", message))
    }

    async fn try_create(
        &self,
        call: &Call<'_>,
        mut prepared: Prepared,
        request_id: Option<String>,
    ) -> Result<Tried, ApiError> {
        let kind = call.target.kind;
        let key = prepared.key.clone();
        let generated = call.target.name.is_empty();
        // A retried create is answered before anything else can refuse it.
        if let Some(id) = &request_id
            && let Some(revisions) = self.store().remembered(id)
        {
            return self.replayed(kind, &key, &revisions).map(Tried::Created);
        }
        let check = self.namespace_check(kind, &key.namespace).await?;
        if call.options.dry_run {
            return match self.store().get(&key) {
                None => Ok(Tried::Created(Self::answer_prepared(prepared, 0, Effect::Created))),
                Some(_) if generated => Ok(Tried::Taken(prepared.object)),
                Some(_) => Err(self.taken(kind, &key)),
            };
        }
        // The answer needs no index.
        let index = std::mem::take(&mut prepared.stored.index);
        let object = Stored { index, ..prepared.stored.clone() };
        let put = Op::Put { key: key.clone(), when: When::Absent, object };
        let ops = std::iter::once(put).chain(check).collect();
        match self.commit(request_id, ops).await? {
            Committed::Done { revisions, replayed: true } => self.replayed(kind, &key, &revisions).map(Tried::Created),
            Committed::Done { revisions, .. } => {
                let revision = revisions.first().copied().unwrap_or_default();
                Ok(Tried::Created(Self::answer_prepared(prepared, revision, Effect::Created)))
            }
            Committed::Failed { op: 0, .. } if generated => Ok(Tried::Taken(prepared.object)),
            Committed::Failed { op: 0, .. } => Err(self.taken(kind, &key)),
            Committed::Failed { .. } => {
                self.backend().read_barrier().await?;
                Ok(Tried::Stale(prepared.object))
            }
        }
    }

    /// The refusal of a name that another object has, perhaps not for long.
    fn taken(&self, kind: Resource, key: &Key) -> ApiError {
        let other = self.store().get(key).and_then(|other| decode(&other, self.sealer()).ok());
        let terminating = other.is_some_and(|other| other.meta().deletion_timestamp.is_some());
        ApiError::AlreadyExists { plural: kind.qualified_plural(), name: key.name.clone(), terminating }
    }

    /// The answer to a create that was done before: the object as it is now.
    fn replayed(&self, kind: Resource, key: &Key, revisions: &[u64]) -> Result<Answer, ApiError> {
        match self.store().get(key) {
            Some(object) if revisions.first() == Some(&object.create_revision) => self.answer(&object, Effect::Created),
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
    pub async fn namespace_check(&self, kind: Resource, namespace: &str) -> Result<Option<Op>, ApiError> {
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
            let why = format!(
                "unable to create new content in namespace {namespace} because it is being \
                 terminated"
            );
            return Err(ApiError::forbidden(kind, "", why));
        }
        Ok(Some(Op::Check { key, when: When::Revision(found.revision) }))
    }
}

/// Brings the identity in the request and in the object together; the object's Namespace is
/// `default` when neither says one.
pub(super) fn place(object: &mut AnyObject, target: &Target) -> Result<Target, ApiError> {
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

fn agree(what: &str, asked: &str, said: Option<&str>) -> Result<String, ApiError> {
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
fn generate_name(object: &mut AnyObject, request_id: Option<&str>) -> Result<(), ApiError> {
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
    object.meta_mut().name = Some(format!("{prefix}{suffix}"));
    Ok(())
}
