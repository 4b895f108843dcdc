//! Restores the objects of one Namespace into a running cluster.
//!
//! ```text
//! plan ─► create volumes ─► [stage their data] ─► replace objects ─► [Pods stop] ─► create Pods ─► [swap the data]
//! ```
//! The client drives these steps, and the volume restore does those in brackets. Each step compares
//! the backup with the cluster again, so any member can repeat it. The Namespace's controllers are [paused](pause) from
//! before the first object is replaced until the Pods are created.

mod access;
mod claims;
mod contents;
mod copy;
mod dependencies;
mod new_volumes;
pub(super) mod pause;
mod plan;
mod pods;
mod retention;
mod selection;
mod supervisor;
#[cfg(test)]
mod tests;
mod tokens;
mod upload;
mod verify;
mod writes;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use tokio_util::io::{StreamReader, SyncIoBridge};
use trellis_apiserver::admission::{random_uid, restored_services};
use trellis_apiserver::audit;
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_model::backup::paused_by;
use trellis_model::{AnyObject, Resource};
use trellis_proto::api::namespace_restore_claim::Data;
use trellis_proto::api::namespace_restore_options::Step;
use trellis_proto::api::{NamespaceRestoreOptions, NamespaceRestorePlan, RunNamespaceRestoreReply};
use trellis_store::{Op, Store, SysWhen, When};

pub(crate) use self::claims::never_had_data;
use self::contents::Contents;
use self::pause::{Phase, Record, Stored};
pub use self::pause::{cancel, renew, unfinished};
use self::plan::{Input, Plan};
pub use self::supervisor::supervise;
pub use self::verify::verify;
use self::writes::Write;
use crate::volumes::transaction::propose;

const ATTEMPTS: usize = 32;

/// Takes the step in `options`, for a copy if it has a name. The caller must be an administrator.
pub async fn restore(
    ops: &Ops,
    mut options: NamespaceRestoreOptions,
    copy_name: Option<String>,
    snapshot: impl Stream<Item = io::Result<Bytes>> + Send + Unpin + 'static,
) -> Result<RunNamespaceRestoreReply, ApiError> {
    let step = Step::try_from(options.step).map_err(|error| ApiError::BadRequest(format!("invalid step: {error}")))?;
    check_name(&options.namespace)?;
    audit::annotate("restore.trellis.dev/namespace", &options.namespace);
    audit::annotate("restore.trellis.dev/step", step.as_str_name());
    if let Some(name) = &copy_name {
        check_name(name)?;
        audit::annotate("restore.trellis.dev/copy", name);
        if *name == options.namespace {
            return Err(ApiError::BadRequest("a copy needs another name than the original".to_owned()));
        }
    }
    ops.backend().read_barrier().await?;
    let level = ops.store().feature_level();
    let (snapshot, ops) = (SyncIoBridge::new(StreamReader::new(snapshot)), ops.clone());
    let read = move || {
        let mut saved = upload::read(snapshot, &options, level)?;
        let notes = copy_name.map(|name| copy::derive(ops.store(), &mut saved, &mut options, &name)).transpose()?;
        new_volumes::map_future_claims(&mut saved, &options);
        let id = random_uid().to_string();
        Ok(Restore { ops, options, saved, notes: notes.unwrap_or_default(), id })
    };
    let restore = Arc::new(blocking(read).await?);
    audit::annotate("restore.trellis.dev/backup-revision", &restore.saved.revision.to_string());
    // A task of its own, so that a client that disconnects does not leave the objects half-replaced.
    let task = tokio::spawn(async move {
        tokio::select! {
            reply = restore.take(step) => reply,
            never = pause::keep_renewing(&restore.ops, &restore.saved.name), if step != Step::Plan => never,
        }
    });
    task.await.map_err(|error| ApiError::Internal(error.to_string()))?
}

fn check_name(namespace: &str) -> Result<(), ApiError> {
    match trellis_model::names::check_dns1123_label(namespace).first() {
        Some(why) => Err(ApiError::BadRequest(format!("invalid Namespace name: {why}"))),
        None => Ok(()),
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| ApiError::Internal(error.to_string()))?
}

/// A part of a step that is planned from one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Plan,
    CreateVolumes,
    /// Records the restore, and writes the paused Namespace.
    Begin,
    FreeAddresses,
    WriteObjects,
    LinkOwners,
    StopPods,
    CreatePods,
    LinkPods,
}

struct Restore {
    ops: Ops,
    options: NamespaceRestoreOptions,
    saved: Contents,
    notes: copy::Notes,
    /// For the [`Record`].
    id: String,
}

struct Prepared {
    reply: RunNamespaceRestoreReply,
    transactions: Vec<Vec<Op>>,
    revision: u64,
}

fn is_blocked(reply: &RunNamespaceRestoreReply) -> bool {
    reply.plan.as_ref().is_some_and(|plan| !plan.blockers.is_empty())
}

impl Restore {
    async fn take(self: &Arc<Self>, step: Step) -> Result<RunNamespaceRestoreReply, ApiError> {
        let stages: &[Stage] = match step {
            Step::Plan => &[Stage::Plan],
            Step::CreateVolumes => &[Stage::CreateVolumes],
            Step::ReplaceObjects => {
                &[Stage::Begin, Stage::FreeAddresses, Stage::WriteObjects, Stage::LinkOwners, Stage::StopPods]
            }
            Step::CreatePods => &[Stage::CreatePods, Stage::LinkPods],
        };
        let (mut result, mut written_at) = (RunNamespaceRestoreReply::default(), 0);
        for (index, &stage) in stages.iter().enumerate() {
            let (reply, revision) = self.run_stage(stage, written_at).await?;
            if is_blocked(&reply) {
                return Ok(reply);
            }
            match stage {
                Stage::CreateVolumes => result = self.provision(reply).await?,
                Stage::WriteObjects => written_at = revision,
                Stage::StopPods => {
                    result.plan.get_or_insert_default().stopping_pods = reply.plan.unwrap_or_default().stopping_pods;
                }
                _ if index == 0 => result = reply,
                _ => {}
            }
        }
        let advance = |record: &mut Record| match (step, record.phase) {
            (Step::ReplaceObjects, Phase::Replacing) if self.id == record.id => {
                record.phase = Phase::Stopping;
            }
            (Step::CreatePods, Phase::Stopping) => record.phase = Phase::Complete,
            _ => {}
        };
        pause::edit(&self.ops, &self.saved.name, advance).await?;
        Ok(result)
    }

    /// Creates the volumes that need a provisioner, and returns the plan with their names.
    async fn provision(
        self: &Arc<Self>,
        reply: RunNamespaceRestoreReply,
    ) -> Result<RunNamespaceRestoreReply, ApiError> {
        let Some(plan) = &reply.plan else { return Ok(reply) };
        if !new_volumes::provision(&self.ops, &self.saved, &self.options, plan).await? {
            return Ok(reply);
        }
        Ok(self.run_stage(Stage::CreateVolumes, 0).await?.0)
    }

    /// Plans again after a conflict. Also returns the revision at which the stage was complete.
    async fn run_stage(
        self: &Arc<Self>,
        stage: Stage,
        written_at: u64,
    ) -> Result<(RunNamespaceRestoreReply, u64), ApiError> {
        'attempts: for _ in 0..ATTEMPTS {
            self.ops.backend().read_barrier().await?;
            let this = Arc::clone(self);
            let Prepared { reply, transactions, mut revision } =
                blocking(move || this.prepare(stage, written_at)).await?;
            for mut transaction in transactions {
                // The allocations that follow them have revisions of the system keyspace.
                let objects = transaction.len();
                restored_services::record_allocations(self.ops.admission(), self.ops.store(), &mut transaction)?;
                let Some(revisions) = propose(&self.ops, transaction).await? else { continue 'attempts };
                revision = revisions.into_iter().take(objects).fold(revision, u64::max);
            }
            return Ok((reply, revision));
        }
        Err(ApiError::Precondition(format!("the objects of Namespace {} keep changing", self.saved.name)))
    }

    /// Pods that were created after `written_at` come from the restored objects.
    fn prepare(&self, stage: Stage, written_at: u64) -> Result<Prepared, ApiError> {
        let (store, admission, saved) = (self.ops.store(), self.ops.admission(), &self.saved);
        let (current, now) = (&Contents::read(store, admission.sealer(), &saved.name)?, writes::now());
        let options = &self.options;
        let input = Input { saved, current, options, now, new_uid: || random_uid().to_string() };
        let (mut reply, mut groups) = plan_stage(store, &input, stage, written_at)?;
        let report = reply.plan.get_or_insert_default();
        self.notes.add_to(report);
        if report.blockers.is_empty() {
            report.blockers.extend(self.check_record(stage, current)?);
        }
        if !report.blockers.is_empty() {
            return Ok(Prepared { reply, transactions: Vec::new(), revision: current.revision });
        }
        let mut guards = Vec::new();
        match stage {
            Stage::Plan | Stage::CreateVolumes => {}
            Stage::Begin => {
                for write in groups.iter_mut().flatten() {
                    if let Write::Create(namespace) | Write::Update(namespace) = write {
                        pause::annotate(namespace, Some(&self.id));
                    }
                }
                guards.push(Record::new(self.id.clone(), saved).to_op(&saved.name, SysWhen::Always)?);
                if !options.staged_volumes.is_empty() {
                    guards.extend(crate::volumes::restore::mark_objects_replaced(store)?);
                }
            }
            // Whatever ends the pause changes the Namespace.
            _ => {
                let key = key_of(Resource::Namespace, "", &saved.name);
                let revision = current.cluster.get(&key).map_or(0, |stored| stored.revision);
                guards.push(Op::Check { key, when: When::Revision(revision) });
            }
        }
        let mut transactions = Vec::new();
        for batch in writes::pack(groups, current) {
            let ops = batch.into_iter().map(|write| write.into_op(admission, now));
            transactions.push(ops.chain(guards.iter().cloned().map(Ok)).collect::<Result<_, _>>()?);
        }
        Ok(Prepared { reply, transactions, revision: current.revision })
    }

    /// Why this run must not write any more.
    fn check_record(&self, stage: Stage, current: &Contents) -> Result<Option<String>, ApiError> {
        let may_continue = match stage {
            Stage::Plan | Stage::CreateVolumes | Stage::Begin => true,
            Stage::FreeAddresses | Stage::WriteObjects | Stage::LinkOwners | Stage::StopPods => {
                let namespace = current.namespace.as_ref().and_then(AnyObject::downcast_ref);
                namespace.and_then(paused_by) == Some(self.id.as_str())
            }
            Stage::CreatePods | Stage::LinkPods => {
                Stored::read(self.ops.store(), &self.saved.name)?.is_none_or(|stored| {
                    let Record { backup_revision, phase, .. } = stored.record;
                    backup_revision == self.saved.revision && matches!(phase, Phase::Stopping | Phase::Complete)
                })
            }
        };
        Ok((!may_continue)
            .then(|| "the restore was cancelled, has timed out, or another run has taken over".to_owned()))
    }
}

fn plan_stage(
    store: &Store,
    input: &Input<'_>,
    stage: Stage,
    written_at: u64,
) -> Result<(RunNamespaceRestoreReply, Vec<Vec<Write>>), ApiError> {
    let separately = |writes: Vec<Write>| writes.into_iter().map(|write| vec![write]).collect();
    let mut report = NamespaceRestorePlan::default();
    let mut wanted = selection::select(input, &mut report.warnings);
    let expected = verify::expected(input.saved, &wanted);
    let writes = match stage {
        Stage::LinkOwners => selection::relink(&wanted, input.current, |owner| !selection::is_pod(owner)),
        Stage::StopPods => pods::stop(input, written_at, &mut report),
        Stage::CreatePods => pods::create(input, &wanted, &mut report),
        Stage::LinkPods => selection::relink(&wanted, input.current, selection::is_pod),
        Stage::Plan | Stage::CreateVolumes | Stage::Begin | Stage::FreeAddresses | Stage::WriteObjects => {
            let services = wanted.values_mut().filter_map(|object| match object {
                AnyObject::Service(service) => Some(&mut **service),
                _ => None,
            });
            let mut services: Vec<_> = services.collect();
            if input.saved.copy_of.is_some() {
                report.warnings.extend(restored_services::allocate_copies(store, &mut services)?);
            } else {
                report.warnings.extend(restored_services::reallocate(store, &mut services)?);
            }
            let readmitted = access::warnings(input, &wanted);
            report.warnings.extend(readmitted.map_err(|error| ApiError::Internal(error.to_string()))?);
            let mut plan = plan::plan(input, wanted);
            plan.report.warnings.append(&mut report.warnings);
            plan.report.blockers.extend(check_dependents(store, input));
            if !matches!(stage, Stage::Plan | Stage::CreateVolumes) {
                check_staged(&mut plan, input.options);
            }
            let groups = match stage {
                Stage::CreateVolumes => {
                    // The later steps derive the names of a copy's volumes from its Namespace.
                    let is_new_copy = input.saved.copy_of.is_some() && input.current.namespace.is_none();
                    separately(plan.namespace.filter(|_| is_new_copy).into_iter().chain(plan.placeholders).collect())
                }
                Stage::Begin => vec![Vec::from_iter(plan.namespace)],
                Stage::FreeAddresses => separately(plan.displaced),
                Stage::WriteObjects => plan.groups,
                _ => Vec::new(),
            };
            return Ok((RunNamespaceRestoreReply { plan: Some(plan.report), expected }, groups));
        }
    };
    if input.current.namespace.as_ref().is_none_or(|namespace| namespace.meta().deletion_timestamp.is_some()) {
        report.blockers.push(format!("Namespace {} was deleted during the restore", input.saved.name));
    }
    Ok((RunNamespaceRestoreReply { plan: Some(report), expected }, separately(writes)))
}

/// The garbage collector would delete what the Namespace owns elsewhere, once it has the backup's UID.
fn check_dependents(store: &Store, input: &Input<'_>) -> Option<String> {
    let (name, dependents) = (&input.saved.name, store.by_owner(input.replaced_namespace_uid()?));
    let key = &dependents.iter().find(|stored| stored.key.namespace != *name)?.key;
    let place = if key.namespace.is_empty() { String::new() } else { format!(" in Namespace {}", key.namespace) };
    Some(format!(
        "{} {}{place} would be deleted with its owner, the present Namespace {name}, which is not the backup's; remove \
         its owner reference first",
        key.kind, key.name
    ))
}

fn check_staged(plan: &mut Plan, options: &NamespaceRestoreOptions) {
    let restored = plan.report.claims.iter().filter(|claim| claim.data() == Data::Restored);
    let needed: BTreeSet<&String> = restored.map(|claim| &claim.volume).collect();
    if !plan.placeholders.is_empty() || needed != options.staged_volumes.iter().collect() {
        plan.report.blockers.push("a volume was deleted or bound to another claim during the restore".to_owned());
    }
}
