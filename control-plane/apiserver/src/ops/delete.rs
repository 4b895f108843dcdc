//! Delete: at once, or in two steps where something must happen in between.
//!
//! ```text
//! Pod that may run     ──delete──► terminating ──agent: delete, grace 0──► gone
//! with finalizers      ──delete──► terminating ──last finalizer removed──► gone
//! Namespace            ──delete──► Terminating ──its controller emptied it──► gone
//! everything else      ──delete──────────────────────────────────────────► gone
//! ```
//! Dependents are removed in the background by a controller, along ownerReferences. With `foreground` the object stays until
//! they are gone, with `orphan` until the controller has taken it out of their references: also of those that are
//! made while it is asked for.

use std::sync::Arc;

use futures::future::BoxFuture;
use serde_json::json;
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::k8s_openapi::jiff::{SignedDuration, Timestamp};
use trellis_model::resources::is_finished;
use trellis_model::workload::awaits_stop;
use trellis_model::{AnyObject, Resource};
use trellis_store::{Op, OpError, Versioned, When};

use super::review::Reviewer;
use super::{
    Answer, ApiError, CONTENDED_ATTEMPTS, Call, Committed, Effect, Ops, Prepared, Target, WRITE_ATTEMPTS, WriteOptions,
    access, encode, now,
};
use crate::admission::{Attributes, FOREGROUND, ORPHAN, Operation, has_finalizers, set_propagation};
use crate::auth::{Caller, Rule, Verb};
use crate::deletion::delete_options;
pub use crate::deletion::{DeleteArgs, Propagation};

/// A Pod's grace period where it says none (Kubernetes' default).
pub(crate) const DEFAULT_GRACE_SECONDS: i64 = 30;
/// Ten years. Whoever asks for more means for ever, and the end must be a time that can be written.
pub(crate) const MAX_GRACE_SECONDS: i64 = 10 * 365 * 24 * 3600;
/// Namespaces that are never deleted.
pub const KEPT_NAMESPACES: [&str; 3] = ["default", "kube-public", "kube-system"];

/// What a Delete did.
#[derive(Debug, Clone)]
pub struct Deleted {
    /// The object as last seen.
    pub answer: Answer,
    /// It is gone, not only terminating.
    pub removed: bool,
}

enum Step {
    /// It terminates already, and this changes nothing.
    Already,
    Terminate(Box<Prepared>),
    Remove,
}

impl Ops {
    /// Deletes an object.
    ///
    /// # Errors
    /// [`ApiError::NotFound`], [`ApiError::Conflict`] for a precondition,
    /// [`ApiError::Forbidden`].
    pub async fn delete(
        &self,
        caller: &Caller,
        target: &Target,
        args: &DeleteArgs,
        options: &WriteOptions,
    ) -> Result<Deleted, ApiError> {
        let call = Call { caller, target, options };
        let Deleted { answer, removed } = self.remove(call, args, false).await?;
        let answer = if self.context().has_conversion_webhook(target.kind) {
            Box::pin(self.convert_deleted(target.kind, answer)).await
        } else {
            super::custom::answer_as(target.kind, answer)?
        };
        Ok(Deleted { answer: call.warned(answer), removed })
    }

    /// The deletion has happened, so a webhook that fails now only leaves the answer in the stored version.
    async fn convert_deleted(&self, kind: Resource, mut answer: Answer) -> Answer {
        let Ok(stored) = serde_json::from_slice(&answer.json) else { return answer };
        let converted = self.context().convert_value(kind, stored).await.and_then(|value| {
            super::custom::answer_as(kind, Answer { json: value.to_string().into(), ..answer.clone() })
        });
        converted.unwrap_or_else(|error| {
            answer.warnings.push(format!("the deleted object is shown in its stored version: {error}"));
            answer
        })
    }

    /// Deletes a Pod if its PodDisruptionBudget allows it.
    ///
    /// # Errors
    /// [`ApiError::DisruptionBudget`], and those of [`Ops::delete`].
    pub async fn evict(
        &self,
        caller: &Caller,
        target: &Target,
        args: &DeleteArgs,
        options: &WriteOptions,
    ) -> Result<Deleted, ApiError> {
        let (call, mut args) = (Call { caller, target, options }, args.clone());
        self.backend().read_barrier().await?;
        if let Some(reviewer) = Reviewer::new(self, call.attributes(Operation::Create, "eviction")) {
            target.one()?;
            self.rule(caller, Verb::Delete, target)?;
            let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction",
                "metadata": {"name": target.name, "namespace": target.namespace}, "deleteOptions": delete_options(&args)});
            let admitted = Box::pin(reviewer.action(eviction)).await?;
            args.grace_seconds = admitted["deleteOptions"]["gracePeriodSeconds"].as_i64();
        }
        let Deleted { answer, removed } = self.remove(call, &args, true).await?;
        Ok(Deleted { answer: call.warned(answer), removed })
    }

    fn remove<'a>(
        &'a self,
        call: Call<'a>,
        args: &'a DeleteArgs,
        is_eviction: bool,
    ) -> BoxFuture<'a, Result<Deleted, ApiError>> {
        Box::pin(async move {
            let Call { caller, target, .. } = call;
            target.one()?;
            self.require_served(target.kind).await?;
            let rule = self.rule(caller, Verb::Delete, target)?;
            let request_id = call.request_id(0)?;
            let attributes = Attributes { deletion: Some(args), ..call.attributes(Operation::Delete, "") };
            let reviewer = if is_eviction { None } else { Reviewer::new(self, attributes) };
            if args.foreground || reviewer.is_some() {
                // The object would go at once if this replica lacked its dependents, and webhooks must judge the current one.
                self.backend().read_barrier().await?;
            }
            for _ in 0..if is_eviction { WRITE_ATTEMPTS } else { CONTENDED_ATTEMPTS } {
                let current = match self.current_under(target, &rule).await {
                    Err(gone @ ApiError::NotFound { .. }) => {
                        let id = request_id.as_deref();
                        let done = id.is_some_and(|id| self.store().remembered(id).is_some());
                        return done.then(|| Deleted { answer: Answer::of_gone(target), removed: true }).ok_or(gone);
                    }
                    other => other?,
                };
                self.allows(caller, Verb::Delete, target, &rule, &current)?;
                let mut old = encode::decode(&current, self.sealer())?;
                if is_eviction {
                    super::evict::mark_disrupted(&mut old);
                }
                let step = match self.deletion(&call, &rule, args, &current, &old) {
                    // The view may be old.
                    Err(conflict @ (ApiError::Conflict { .. } | ApiError::Forbidden { .. })) => {
                        self.backend().read_barrier().await?;
                        let now = self.store().get(&current.key);
                        if now.map(|c| c.revision) != Some(current.revision) {
                            continue;
                        }
                        // A repeated request conflicts with what it has done itself.
                        let conflicts = matches!(conflict, ApiError::Conflict { .. });
                        let done = || request_id.as_deref().is_some_and(|id| self.store().remembered(id).is_some());
                        return if conflicts && done() {
                            self.done_before(target, args, &current)
                        } else {
                            Err(conflict)
                        };
                    }
                    Ok(Step::Already) => {
                        // There may be a new object of this name, or other finalizers than this replica had.
                        self.backend().read_barrier().await?;
                        let now = self.store().get(&current.key);
                        if now.is_some_and(|now| {
                            let differs = now.object.index.uid != current.object.index.uid;
                            differs || (args.orphan && now.revision != current.revision)
                        }) {
                            continue;
                        }
                        Step::Already
                    }
                    other => other?,
                };
                if let Some(reviewer) = &reviewer {
                    let converted = self.context().convert_one(target.kind, Arc::clone(&current)).await?;
                    Box::pin(reviewer.deletion(&encode::decode_as(target.kind, &converted, self.sealer())?)).await?;
                }
                let budget = if is_eviction { self.charge_budget(&old)? } else { None };
                if let Some(deleted) = self.try_delete(step, budget, &call, &current, request_id.clone()).await? {
                    return Ok(deleted);
                }
                self.backend().read_barrier().await?;
            }
            if is_eviction {
                // A client takes a conflict to mean that the Pod was replaced, and would not try again.
                let why = "Cannot evict pod now: it or its disruption budget keeps changing; try again";
                return Err(ApiError::DisruptionBudget(why.to_owned()));
            }
            Err(ApiError::modified(target.kind, &target.name))
        })
    }

    /// The answer to a request that was heard before: what it deleted terminates, or another has its name by now.
    fn done_before(&self, target: &Target, args: &DeleteArgs, current: &Versioned) -> Result<Deleted, ApiError> {
        if !args.uid.is_empty() && args.uid != current.object.index.uid {
            return Ok(Deleted { answer: Answer::of_gone(target), removed: true });
        }
        Ok(Deleted { answer: self.answer(current, Effect::Unchanged)?, removed: false })
    }

    /// What is to be done; pure but for logging a refusal.
    fn deletion(
        &self,
        call: &Call<'_>,
        rule: &Rule,
        args: &DeleteArgs,
        current: &Versioned,
        old: &AnyObject,
    ) -> Result<Step, ApiError> {
        let target = call.target;
        preconditions(target, args, current)?;
        let terminating = old.meta().deletion_timestamp.is_some();
        if matches!(rule, Rule::TerminatingOn(_)) && !(terminating && args.grace_seconds == Some(0)) {
            let why = "a node agent can only delete terminating Pods, with a grace period of 0";
            return Err(access::refuse(call.caller, Verb::Delete, target, why));
        }
        if target.kind == Resource::Namespace && KEPT_NAMESPACES.contains(&&*target.name) {
            let why = "this namespace may not be deleted";
            return Err(ApiError::forbidden(target.kind, &target.name, why));
        }
        let grace = grace_of(args, old)?;
        let begun = begun(old);
        // A grace period that is running is shortened by one that is asked for, and changed by nothing else.
        let running = begun.map(|(_, seconds)| seconds).filter(|seconds| *seconds > 0);
        if running.is_some_and(|seconds| args.grace_seconds.is_none() || grace >= seconds) {
            return Ok(Step::Already);
        }
        let mut new = old.clone();
        self.apply_propagation(args, &mut new);
        let grace = if begun.is_some() && running.is_none() { 0 } else { grace };
        if grace == 0 && !has_finalizers(&new) {
            return Ok(Step::Remove);
        }
        if begun.is_some() && running.is_none() && new == *old {
            return Ok(Step::Already);
        }
        // A shorter grace period counts from the first delete too, as in Kubernetes.
        let from = begun.map_or(now(), |(at, _)| at);
        let at = from.saturating_add(SignedDuration::from_secs(grace)).unwrap_or(from);
        let prepared = self.admission().prepare_termination(&new, at, grace, None)?;
        Ok(Step::Terminate(Box::new(prepared)))
    }

    /// Sets the finalizer that tells the garbage collector what to do with the object's dependents.
    fn apply_propagation(&self, args: &DeleteArgs, object: &mut AnyObject) {
        // The collector does not follow Events, and would never remove the finalizer.
        if object.kind() == Resource::Event {
            return set_propagation(object.meta_mut(), None);
        }
        let has_policy = object.meta().finalizers.iter().flatten().any(|f| f == ORPHAN || f == FOREGROUND);
        let finalizer = match args.otherwise {
            _ if args.orphan => Some(ORPHAN),
            _ if args.foreground => (!self.store().by_owner(object.uid()).is_empty()).then_some(FOREGROUND),
            Propagation::Background => None,
            Propagation::OrphanByDefault if !has_policy => Some(ORPHAN),
            Propagation::OrphanByDefault | Propagation::Unspecified => return,
        };
        set_propagation(object.meta_mut(), finalizer);
    }

    /// One try; `None`: somebody was faster.
    async fn try_delete(
        &self,
        step: Step,
        budget: Option<Op>,
        call: &Call<'_>,
        current: &Arc<Versioned>,
        request_id: Option<String>,
    ) -> Result<Option<Deleted>, ApiError> {
        let key = current.key.clone();
        let when = When::Revision(current.revision);
        let (mut ops, prepared) = match step {
            Step::Already => {
                let answer = self.answer(current, Effect::Unchanged)?;
                return Ok(Some(Deleted { answer, removed: false }));
            }
            Step::Terminate(prepared) => (vec![Op::Put { key, when, object: prepared.stored.clone() }], Some(prepared)),
            Step::Remove => (vec![Op::Delete { key, when }], None),
        };
        ops.extend(budget);
        let mut revision = current.revision;
        if !call.options.dry_run {
            match self.commit(request_id, ops).await? {
                Committed::Done { revisions, .. } => {
                    revision = revisions.first().copied().unwrap_or(revision);
                }
                Committed::Failed { op: 0, why: OpError::NotFound } => {
                    return Err(ApiError::not_found(call.target.kind, &call.target.name));
                }
                Committed::Failed { .. } => return Ok(None),
            }
        }
        Ok(Some(match prepared {
            Some(prepared) => {
                let answer = Self::answer_prepared(*prepared, revision, Effect::Configured);
                Deleted { answer, removed: false }
            }
            None => Deleted { answer: self.answer(current, Effect::Configured)?, removed: true },
        }))
    }
}

fn preconditions(target: &Target, args: &DeleteArgs, current: &Versioned) -> Result<(), ApiError> {
    let uid = &current.object.index.uid;
    let why = if !args.uid.is_empty() && args.uid != *uid {
        format!("Precondition failed: UID in precondition: {}, UID in object meta: {uid}", args.uid)
    } else if args.revision != 0 && args.revision != current.revision {
        format!(
            "Precondition failed: ResourceVersion in precondition: {}, ResourceVersion in object \
             meta: {}",
            args.revision, current.revision
        )
    } else {
        return Ok(());
    };
    Err(ApiError::conflict(target.kind, &target.name, why))
}

/// When the deletion that is under way was asked for, and its grace period in seconds.
fn begun(object: &AnyObject) -> Option<(Timestamp, i64)> {
    let meta = object.meta();
    let (ends, grace) = (meta.deletion_timestamp.as_ref()?.0, meta.deletion_grace_period_seconds?);
    Some((ends.saturating_sub(SignedDuration::from_secs(grace)).unwrap_or(ends), grace))
}

/// A Pod's grace period: none where no agent would act on it, or nothing runs any more.
fn grace_of(args: &DeleteArgs, pod: &AnyObject) -> Result<i64, ApiError> {
    let AnyObject::Pod(pod) = pod else { return Ok(0) };
    let spec = pod.spec.as_ref();
    let bound = spec.is_some_and(|s| s.node_name.as_ref().is_some_and(|n| !n.is_empty()));
    match args.grace_seconds {
        Some(seconds) if seconds < 0 => {
            Err(ApiError::BadRequest(format!("the grace period is {seconds} s: it must not be negative")))
        }
        _ if !bound || (is_finished(pod) && !awaits_stop(pod)) => Ok(0),
        Some(seconds) => Ok(seconds.min(MAX_GRACE_SECONDS)),
        None => Ok(own_grace(pod)),
    }
}

/// The grace period of a deletion that names none. With 0 the Pod would leave the API before its node has stopped it,
/// so a Pod with a stable identity gets at least a second.
pub fn own_grace(pod: &Pod) -> i64 {
    let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    own.unwrap_or(DEFAULT_GRACE_SECONDS).clamp(i64::from(awaits_stop(pod)), MAX_GRACE_SECONDS)
}
