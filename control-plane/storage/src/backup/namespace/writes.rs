//! Turns planned writes into transactions. The objects were admitted before the backup, and are not admitted again.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Service;
use trellis_apiserver::ops::encode::encode;
use trellis_apiserver::ops::{Admission, ApiError, Ops};
use trellis_model::{AnyObject, Resource};
use trellis_store::{MAX_TRANSACTION_BYTES, MAX_TRANSACTION_OPS, Op, When};

use super::contents::{Contents, key};
use super::selection::retain_owners;
use crate::volumes::transaction::propose;

/// The rest is for keys and indexes.
const MAX_JSON_BYTES: usize = MAX_TRANSACTION_BYTES / 3;

#[derive(Debug, Clone)]
pub(super) enum Write {
    Create(AnyObject),
    /// Only at the object's `resourceVersion`.
    Update(AnyObject),
    /// Whatever has been written to it meanwhile, so that a busy object cannot starve the restore.
    Overwrite(AnyObject),
    Terminate {
        object: AnyObject,
        grace_seconds: i64,
    },
    Remove(AnyObject),
}

impl Write {
    fn object(&self) -> &AnyObject {
        let (Self::Create(object)
        | Self::Update(object)
        | Self::Overwrite(object)
        | Self::Terminate { object, .. }
        | Self::Remove(object)) = self;
        object
    }

    /// An upper bound, with the addresses and node ports that it frees and allocates.
    fn op_count(&self, current: &Contents) -> usize {
        let versions = [Some(self.object()), current.objects.get(&key(self.object()))];
        let specs = versions.into_iter().filter_map(|object| object?.downcast_ref::<Service>()?.spec.as_ref());
        1 + specs.map(|spec| 4 + spec.ports.iter().flatten().count()).sum::<usize>()
    }

    pub(crate) fn into_op(self, admission: &Admission, now: Timestamp) -> Result<Op, ApiError> {
        let target = self.object();
        let revision = target.meta().resource_version.as_ref().and_then(|text| text.parse().ok());
        let (key, unchanged) = (key(target), When::Revision(revision.unwrap_or_default()));
        // How a claim or a pending Pod is deleted depends on whether it is bound.
        let may_be_bound =
            matches!((&self, target.kind()), (_, Resource::PersistentVolumeClaim) | (Self::Remove(_), Resource::Pod));
        let deletable = if may_be_bound { unchanged.clone() } else { When::Uid(target.uid().to_owned()) };
        let (mut object, when) = match self {
            Self::Create(object) => (object, When::Absent),
            Self::Update(object) => (object, unchanged),
            Self::Overwrite(object) => (object, When::Exists),
            Self::Terminate { object, grace_seconds } => {
                let at = now.saturating_add(SignedDuration::from_secs(grace_seconds)).unwrap_or(now);
                (admission.prepare_termination(&object, at, grace_seconds, None)?.object, deletable)
            }
            Self::Remove(_) => return Ok(Op::Delete { key, when: deletable }),
        };
        object.meta_mut().resource_version = None;
        Ok(Op::Put { key, when, object: encode(&object, admission.sealer())?.stored })
    }
}

/// In whole seconds, as objects store it.
pub(super) fn now() -> Timestamp {
    Timestamp::from_second(Timestamp::now().as_second()).unwrap_or_default()
}

/// Returns false after a conflict.
pub(super) async fn commit(ops: &Ops, transaction: Vec<Op>) -> Result<bool, ApiError> {
    Ok(transaction.is_empty() || propose(ops, transaction).await?.is_some())
}

/// Packs the groups into as few transactions as their order allows. A restore can end between two of them, so an object
/// is written without the owners that a later one creates.
pub(super) fn pack(groups: Vec<Vec<Write>>, current: &Contents) -> Vec<Vec<Write>> {
    let mut batches: Vec<Vec<Write>> = Vec::new();
    let (mut ops, mut bytes) = (0, 0);
    for group in groups.into_iter().filter(|group| !group.is_empty()) {
        let more_ops: usize = group.iter().map(|write| write.op_count(current)).sum();
        let more_bytes: usize = group.iter().map(|write| write.object().encode().len()).sum();
        (ops, bytes) = (ops + more_ops, bytes + more_bytes);
        match batches.last_mut() {
            // One operation is left for the check of the Namespace.
            Some(batch) if ops < MAX_TRANSACTION_OPS && bytes <= MAX_JSON_BYTES => batch.extend(group),
            _ => {
                (ops, bytes) = (more_ops, more_bytes);
                batches.push(group);
            }
        }
    }
    let live = current.objects.values().filter(|object| object.meta().deletion_timestamp.is_none());
    let live: BTreeSet<&str> = live.map(AnyObject::uid).collect();
    let mut later = BTreeSet::new();
    for batch in batches.iter_mut().rev() {
        for write in batch.iter_mut() {
            if let Write::Create(object) | Write::Update(object) | Write::Overwrite(object) = write {
                retain_owners(object.meta_mut(), |owner| !later.contains(&owner.uid));
            }
        }
        let uids = batch.iter().map(|write| write.object().uid());
        later.extend(uids.filter(|uid| !live.contains(uid)).map(str::to_owned));
    }
    batches
}
