//! The record of a restore that has begun to replace objects, and the pause of the Namespace's controllers.
//!
//! ```text
//! Replacing ─objects written─► Stopping ─Pods created─► Complete ─timeout─► removed
//!     └────────────┬──────────────┘
//!       timeout: expired; restore-cancel: Cancelled
//! ```
//! The record is in the system keyspace, where users cannot forge it. The controllers read the annotation
//! [`PAUSED_BY_RESTORE`] instead, which their cache orders with the restore's other writes. Both change in one
//! transaction.

use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use serde::{Deserialize, Serialize};
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_base::reader;
use trellis_model::backup::PAUSED_BY_RESTORE;
use trellis_model::{AnyObject, Typed as _};
use trellis_proto::api::UnfinishedNamespaceRestore;
use trellis_store::{Op, Store, SysWhen};

use super::contents::Contents;
use super::writes::{self, Write};
use super::{ATTEMPTS, retention};

const PREFIX: &str = "restore/namespaces/";
/// The leader resumes the controllers if a record has not changed for this long.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
const RENEW_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    /// Differs for each run, so that a later one fences off an earlier one.
    pub id: String,
    pub backup_revision: u64,
    pub copy_of: Option<String>,
    pub phase: Phase,
    pub expired: bool,
    pub renewals: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Phase {
    Replacing,
    Stopping,
    Complete,
    Cancelled,
}

/// A record and its revision in the system keyspace.
pub(super) struct Stored {
    pub namespace: String,
    pub record: Record,
    pub revision: u64,
}

impl Record {
    pub fn new(id: String, saved: &Contents) -> Self {
        let (backup_revision, copy_of) = (saved.revision, saved.copy_of.clone());
        Self { id, backup_revision, copy_of, phase: Phase::Replacing, expired: false, renewals: 0 }
    }

    pub(crate) fn is_unfinished(&self) -> bool {
        matches!(self.phase, Phase::Replacing | Phase::Stopping)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_unfinished() && !self.expired
    }

    pub(crate) fn to_op(&self, namespace: &str, when: SysWhen) -> Result<Op, ApiError> {
        let value = serde_json::to_vec(self).map_err(|error| ApiError::Internal(error.to_string()))?;
        Ok(Op::SysPut { key: format!("{PREFIX}{namespace}"), when, value: value.into() })
    }
}

impl Stored {
    pub fn read(store: &Store, namespace: &str) -> Result<Option<Self>, ApiError> {
        store.sys_get(&format!("{PREFIX}{namespace}")).map(|value| Self::decode(namespace, &value)).transpose()
    }

    pub fn all(store: &Store) -> Result<Vec<Self>, ApiError> {
        store.sys_list(PREFIX).iter().map(|(key, value)| Self::decode(&key[PREFIX.len()..], value)).collect()
    }

    fn decode(namespace: &str, stored: &trellis_store::SysValue) -> Result<Self, ApiError> {
        let record = serde_json::from_slice(&stored.value).map_err(|error| {
            ApiError::Internal(format!("cannot decode the record of the restore of Namespace {namespace}: {error}"))
        })?;
        Ok(Self { namespace: namespace.to_owned(), record, revision: stored.revision })
    }

    /// The writes that replace the record, and resume the controllers unless it is still paused.
    pub fn replace(&self, ops: &Ops, record: &Record) -> Result<Vec<Op>, ApiError> {
        let mut writes = vec![record.to_op(&self.namespace, SysWhen::Revision(self.revision))?];
        if !record.is_paused() {
            writes.extend(remove_annotation(ops, &self.namespace)?);
        }
        Ok(writes)
    }

    pub fn deletion(&self) -> Op {
        Op::SysDelete { key: format!("{PREFIX}{}", self.namespace), when: SysWhen::Revision(self.revision) }
    }

    fn status(&self) -> UnfinishedNamespaceRestore {
        UnfinishedNamespaceRestore {
            namespace: self.namespace.clone(),
            paused: self.record.is_paused(),
            objects_replaced: self.record.phase == Phase::Stopping,
            copy_of: self.record.copy_of.clone().unwrap_or_default(),
        }
    }
}

/// Sets or removes [`PAUSED_BY_RESTORE`], and returns its previous value.
pub(super) fn annotate(namespace: &mut AnyObject, id: Option<&str>) -> Option<String> {
    let annotations = &mut namespace.meta_mut().annotations;
    let previous = match id {
        Some(id) => annotations.get_or_insert_default().insert(PAUSED_BY_RESTORE.to_owned(), id.to_owned()),
        None => annotations.as_mut().and_then(|all| all.remove(PAUSED_BY_RESTORE)),
    };
    annotations.take_if(|all| all.is_empty());
    previous
}

fn remove_annotation(ops: &Ops, name: &str) -> Result<Option<Op>, ApiError> {
    let Some(namespace) = reader::get::<Namespace>(ops.store(), "", name) else { return Ok(None) };
    without_annotation(ops, namespace.object, namespace.revision)
}

/// `None` if the Namespace does not have the annotation.
pub(super) fn without_annotation(ops: &Ops, mut namespace: Namespace, revision: u64) -> Result<Option<Op>, ApiError> {
    namespace.meta_mut().resource_version = Some(revision.to_string());
    let mut object = AnyObject::from(namespace);
    annotate(&mut object, None).map(|_| Write::Update(object).into_op(ops.admission(), writes::now())).transpose()
}

/// Changes the Namespace's record, if it has one.
pub(super) async fn edit(ops: &Ops, namespace: &str, change: impl Fn(&mut Record)) -> Result<(), ApiError> {
    for _ in 0..ATTEMPTS {
        ops.backend().read_barrier().await?;
        let Some(stored) = Stored::read(ops.store(), namespace)? else { return Ok(()) };
        let mut record = stored.record.clone();
        change(&mut record);
        if record == stored.record || writes::commit(ops, stored.replace(ops, &record)?).await? {
            return Ok(());
        }
    }
    Err(ApiError::Precondition(format!("Namespace {namespace} keeps changing")))
}

/// Postpones the timeout of a paused Namespace.
pub async fn renew(ops: &Ops, namespace: &str) -> Result<(), ApiError> {
    edit(ops, namespace, |record| record.renewals += u64::from(record.is_paused())).await
}

/// Renews the pause while a step runs, which may outlive its client.
pub(super) async fn keep_renewing<T>(ops: &Ops, namespace: &str) -> T {
    loop {
        tokio::time::sleep(RENEW_PERIOD).await;
        if let Err(error) = renew(ops, namespace).await {
            tracing::debug!(namespace, %error, "cannot renew the restore of a Namespace");
        }
    }
}

/// The restores that have begun to replace objects, and have not finished.
pub async fn unfinished(ops: &Ops) -> Result<Vec<UnfinishedNamespaceRestore>, ApiError> {
    ops.backend().read_barrier().await?;
    Ok(Stored::all(ops.store())?.iter().filter(|stored| stored.record.is_unfinished()).map(Stored::status).collect())
}

/// Like [`unfinished`], from this member's replica. An unreadable record counts.
pub(in crate::backup) fn any_unfinished(store: &Store) -> bool {
    Stored::all(store).map_or(true, |all| all.iter().any(|stored| stored.record.is_unfinished()))
}

/// A Namespace that a restore has left between two states, and that a backup would therefore not bring back.
pub(in crate::backup) fn half_restored(store: &Store) -> Result<Option<String>, ApiError> {
    let is_mixed = |stored: &Stored| stored.record.is_paused() || stored.record.phase == Phase::Replacing;
    Ok(Stored::all(store)?.into_iter().find(is_mixed).map(|stored| stored.namespace))
}

/// Ends the [`unfinished`] restores, and returns them.
pub async fn cancel(ops: &Ops) -> Result<Vec<UnfinishedNamespaceRestore>, ApiError> {
    let restores = unfinished(ops).await?;
    for restore in &restores {
        if restore.paused {
            // A step may still be writing, so any phase counts as half-restored.
            retention::retain_endangered(ops, &restore.namespace, |_| true).await?;
        }
        let end = |record: &mut Record| {
            if record.is_unfinished() {
                record.phase = Phase::Cancelled;
            }
        };
        edit(ops, &restore.namespace, end).await?;
    }
    Ok(restores)
}
