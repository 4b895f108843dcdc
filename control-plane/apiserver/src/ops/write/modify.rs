//! Changing a stored object: read, edit, admit, and write unless it has changed.

use std::sync::Arc;

use bytes::Bytes;
use trellis_model::{AnyObject, Resource};
use trellis_store::{Op, OpError, Versioned, When};

use super::create::place;
use crate::admission::{Fate, Operation, Rejection, Settled};
use crate::auth::{Caller, Rule, Verb};
use crate::ops::review::Reviewer;
use crate::ops::{
    Answer, ApiError, CONTENDED_ATTEMPTS, Call, Change, Committed, Effect, Ops, Part, Prepared, WriteOptions, access,
    custom, encode, scale,
};

/// Computes an object's new state from its current one.
pub(super) trait Edit: Send + Sync {
    /// The wanted object, and warnings about it.
    fn edit(&self, old: &AnyObject) -> Result<(AnyObject, Vec<String>), ApiError>;

    /// The revision that it must be made from; `None`: any.
    fn revision(&self) -> Option<u64>;

    /// Whether a write to the status also stores the labels and annotations of the wanted object.
    fn has_metadata(&self) -> bool {
        true
    }

    /// Whether a write to the status needs the stored spec, for the edit or for its owners.
    fn reads_spec(&self) -> bool {
        true
    }

    /// Sets the `managedFields` of the wanted object; `None` keeps the stored ones.
    fn record_owners(&self, caller: &Caller, old: &AnyObject, new: &mut AnyObject, part: Part);
}

impl Ops {
    /// Changes one part of an object, and answers as that subresource does.
    pub(super) async fn modify(&self, call: Call<'_>, part: Part, edit: &dyn Edit) -> Result<Answer, ApiError> {
        let kind = call.target.kind;
        if !kind.has(part) {
            let message = format!("{} have no subresource {:?}", kind.qualified_plural(), part.name());
            return Err(ApiError::BadRequest(message));
        }
        let mut answer = self.modify_with_retries(&call, part, edit).await?;
        if part == Part::Scale {
            answer.json = scale::of(kind, &answer.json)?;
        }
        Ok(answer)
    }

    async fn modify_with_retries(&self, call: &Call<'_>, part: Part, edit: &dyn Edit) -> Result<Answer, ApiError> {
        let Call { caller, target, options } = call;
        target.one()?;
        let verb = if part == Part::Status { Verb::UpdateStatus } else { Verb::Update };
        let rule = self.rule(caller, verb, target)?;
        self.require_served(target.kind).await?;
        let request_id = call.request_id(0)?;
        let done_before = || request_id.as_ref().is_some_and(|id| self.store().remembered(id).is_some());
        let reviewer = Reviewer::new(self, call.attributes(Operation::Update, part.name()));
        // A request that may wait for a webhook must not keep others waiting.
        let queues =
            edit.revision().is_none() && reviewer.is_none() && !self.context().has_conversion_webhook(target.kind);
        let mut turn = if queues { self.inner.write_queues.join(target).await } else { None };
        let mut fresh = reviewer.is_some();
        if fresh {
            self.backend().read_barrier().await?;
        }
        let mut change = Modification { call, part, rule: &rule, edit, reviewer, mutated: None };
        for _ in 0..CONTENDED_ATTEMPTS {
            // Asked before the object is read, which then is as this request left it, or newer.
            let repeated = done_before();
            let current = match self.current_under(target, &rule).await {
                // It took the last finalizer, and the object went with it.
                Err(ApiError::NotFound { .. }) if done_before() => return Ok(Answer::of_gone(target)),
                other => other?,
            };
            // Also of a repeated request: its id may have been used for another object.
            self.allows(caller, verb, target, &rule, &current)?;
            if repeated {
                return self.answer_in(target.kind, current, Effect::Configured).await;
            }
            let step = self.step(&mut change, &current).await;
            if !fresh && step.as_ref().is_err_and(|rejection| rejection.depends_on_store) {
                self.backend().read_barrier().await?;
                fresh = true;
                continue;
            }
            let step = step.map_err(|rejection| rejection.error);
            let conflict = matches!(
                step,
                Err(ApiError::Conflict { .. } | ApiError::ApplyConflict { .. } | ApiError::Unprocessable(_))
            );
            if !fresh && (conflict || matches!(step, Ok(Step::Same(_)))) {
                // What looks like a conflict, or like no change, may be an old replica's view.
                self.backend().read_barrier().await?;
                fresh = true;
                if self.store().get(&current.key).map(|c| c.revision) != Some(current.revision) {
                    continue;
                }
            }
            // It may conflict with itself: its first try was heard of here only after it was asked for.
            if conflict && done_before() {
                continue;
            }
            let (write, warnings) = match step? {
                Step::Same(warnings) => {
                    let answer = self.answer_in(target.kind, current, Effect::Unchanged).await?;
                    return Ok(call.warned(Answer { warnings, ..answer }));
                }
                Step::Write(write, warnings) => (write, warnings),
            };
            if let Some(mut answer) = self.try_write(write, &current, options, request_id.clone()).await? {
                answer.warnings.splice(..0, warnings);
                return custom::answer_as(target.kind, call.warned(answer));
            }
            // With a revision given, only a precondition that a plugin added is worth another attempt.
            let unchanged = self.store().get(&current.key).is_some_and(|now| now.revision == current.revision);
            if edit.revision().is_some() && !unchanged {
                break;
            }
            if queues && turn.is_none() {
                turn = Some(self.inner.write_queues.open(target).await);
            }
            self.backend().read_barrier().await?;
            fresh = true;
        }
        Err(ApiError::modified(target.kind, &target.name))
    }

    /// From what is there to what is to be written.
    async fn step(&self, change: &mut Modification<'_>, current: &Arc<Versioned>) -> Result<Step, Rejection> {
        let Call { caller, target, .. } = *change.call;
        if change.edit.revision().is_some_and(|wanted| wanted != current.revision) {
            return Err(ApiError::modified(target.kind, &target.name).into());
        }
        let converted = self.context().convert_one(target.kind, Arc::clone(current)).await?;
        let is_pod_status = target.kind == Resource::Pod && change.part == Part::Status;
        let ignores_spec = is_pod_status && change.reviewer.is_none() && !change.edit.reads_spec();
        let split = if ignores_spec { self.admission().split_for_status(current) } else { None };
        let (old, spec) = match split {
            Some((old, spec)) => (old, Some(spec)),
            None => (encode::decode_as(target.kind, &converted, self.sealer())?, None),
        };
        let (mut settled, warnings) = if change.reviewer.is_some() {
            Box::pin(self.settle_reviewed(change, &old, current.revision)).await?
        } else {
            let (new, warnings) = change.wanted(&old)?;
            let settled = self.admission().settle_update(caller, &old, new, change.stored_part())?;
            if settled.fate == Fate::Put {
                let allowed = self.allows_change(caller, target, change.rule, Some(&old), &settled.object);
                allowed.map_err(Rejection::by_plugin)?;
            }
            (settled, warnings)
        };
        if settled.fate == Fate::Remove {
            // An agent has no finalizer of its own to take from its Node.
            if matches!(change.rule, Rule::Named(_)) {
                return Err(access::refuse(caller, Verb::Update, target, "an agent may not remove its Node").into());
            }
            return Ok(Step::Write(Write::Remove(self.removed_json(settled.object, current)?), warnings));
        }
        // Storage migration rewrites each object unchanged.
        if self.context().needs_migration(target.kind, current) {
            settled.fate = Fate::Put;
        }
        let Change::Put(mut prepared) = self.admission().encode_change(settled, spec.as_ref())? else {
            return Ok(Step::Same(warnings));
        };
        self.context().convert_for_storage(&mut prepared).await?;
        Ok(Step::Write(Write::Put(prepared), warnings))
    }

    /// Admission with policies and webhooks. They are asked again only about another revision or another result.
    async fn settle_reviewed(
        &self,
        change: &mut Modification<'_>,
        old: &AnyObject,
        revision: u64,
    ) -> Result<(Settled, Vec<String>), Rejection> {
        let (Call { caller, target, .. }, part) = (*change.call, change.stored_part());
        let (mut new, warnings) = change.wanted(old)?;
        let reviewer = change.reviewer.as_mut().ok_or_else(|| ApiError::Internal("there is no reviewer".into()))?;
        let mutated = match change.mutated.take().filter(|(of, _)| *of == revision) {
            Some((_, mutated)) => mutated,
            None => {
                let owners = new.meta_mut().managed_fields.take();
                let mut draft = self.admission().draft_update(caller, old, new, part)?;
                draft.meta_mut().resource_version.clone_from(&old.meta().resource_version);
                if draft != *old {
                    self.allows_change(caller, target, change.rule, Some(old), &draft)?;
                }
                let mut mutated = reviewer.mutate(draft, Some(old)).await?;
                mutated.meta_mut().managed_fields = owners;
                mutated
            }
        };
        change.mutated = Some((revision, mutated.clone()));
        let settled = self.admission().settle_update(caller, old, mutated, part)?;
        if settled.fate == Fate::Put {
            self.auth().prevent_escalation(caller, Some(old), &settled.object)?;
        }
        reviewer.validate(&settled.object, Some(old)).await?;
        Ok((settled, warnings))
    }

    /// One attempt to write; `None` after a concurrent write.
    async fn try_write(
        &self,
        write: Write,
        current: &Versioned,
        options: &WriteOptions,
        request_id: Option<String>,
    ) -> Result<Option<Answer>, ApiError> {
        let key = current.key.clone();
        let when = When::Revision(current.revision);
        let op = match &write {
            Write::Put(prepared) => Op::Put { key, when, object: prepared.stored.clone() },
            Write::Remove(_) => Op::Delete { key, when },
        };
        let revision = if options.dry_run {
            current.revision
        } else {
            match self.commit(request_id, vec![op]).await? {
                Committed::Done { revisions, .. } => revisions.first().copied().unwrap_or(0),
                Committed::Failed { op: 0, why: OpError::NotFound } => {
                    let kind = encode::kind_of(&current.key)?;
                    return Err(ApiError::not_found(kind, &current.key.name));
                }
                Committed::Failed { .. } => return Ok(None),
            }
        };
        Ok(Some(match write {
            Write::Put(prepared) => Self::answer_prepared(*prepared, revision, Effect::Configured),
            Write::Remove(json) => Answer::of_removed(current, json),
        }))
    }
}

/// What all attempts of one update or patch share.
struct Modification<'a> {
    call: &'a Call<'a>,
    part: Part,
    rule: &'a Rule,
    edit: &'a dyn Edit,
    reviewer: Option<Box<Reviewer<'a>>>,
    /// The result of the mutating policies and webhooks, and the revision that it was made from.
    mutated: Option<(u64, AnyObject)>,
}

impl Modification<'_> {
    /// The object that the client asks for, with its `managedFields`, and warnings about it.
    fn wanted(&self, old: &AnyObject) -> Result<(AnyObject, Vec<String>), ApiError> {
        let (mut new, warnings) = self.edit.edit(old)?;
        place(&mut new, self.call.target)?;
        // Labels select Pods into Services and policies, so a node must not set them through the status.
        let is_node = matches!(self.call.caller, Caller::Peer(_)) && !self.call.caller.is_trusted();
        if self.part == Part::Status && (is_node || !self.edit.has_metadata()) {
            new.meta_mut().labels.clone_from(&old.meta().labels);
            new.meta_mut().annotations.clone_from(&old.meta().annotations);
        }
        self.edit.record_owners(self.call.caller, old, &mut new, self.part);
        Ok((new, warnings))
    }

    fn stored_part(&self) -> Part {
        if self.part == Part::Scale { Part::Main } else { self.part }
    }
}

enum Step {
    Same(Vec<String>),
    Write(Write, Vec<String>),
}

enum Write {
    Put(Box<Prepared>),
    /// With the JSON of the object without its last finalizer.
    Remove(Bytes),
}

/// The revision that a written object must replace. As in Kubernetes, "0" names none.
pub(in crate::ops) fn revision_of(text: Option<&str>) -> Result<Option<u64>, ApiError> {
    Ok(parse_revision(text)?.filter(|revision| *revision != 0))
}

pub(in crate::ops) fn parse_revision(text: Option<&str>) -> Result<Option<u64>, ApiError> {
    match text {
        None | Some("") => Ok(None),
        Some(text) => text
            .parse()
            .map(Some)
            .map_err(|_| ApiError::BadRequest(format!("metadata.resourceVersion {text:?} is not a revision"))),
    }
}
