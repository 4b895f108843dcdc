//! Atomic changes to volumes and their Pods. They skip validation, which keeps users from changing a volume's node.

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{ApiError, Change, Ops, now_millis};
use trellis_controllers::reconcile::{EventRecord, Item, Now};
use trellis_model::names::event_name;
use trellis_model::{Resource, Typed};
use trellis_store::{Command, Op, Outcome, When};

use super::{Volume, VolumeError};

const COMPONENT: &str = "volume-mover";

pub(super) struct Transaction<'a> {
    ops: &'a Ops,
    writes: Vec<Op>,
}

impl<'a> Transaction<'a> {
    pub fn new(ops: &'a Ops) -> Self {
        Self { ops, writes: Vec::new() }
    }

    /// The transaction fails if the object has changed since it was read.
    pub fn update<T: Typed>(&mut self, item: &Item<T>, edit: impl FnOnce(&mut T)) -> Result<(), ApiError> {
        let mut edited = item.object.clone();
        edit(&mut edited);
        let change = self.ops.admission().prepare_trusted_update(&item.object.clone().into(), edited.into());
        let (key, when) = (key_of(T::RESOURCE, item.namespace(), item.name()), When::Revision(item.revision));
        self.writes.push(match change? {
            Change::Put(prepared) => Op::Put { key, when, object: prepared.stored },
            Change::Remove => Op::Delete { key, when },
            Change::None => Op::Check { key, when },
        });
        Ok(())
    }

    /// Unlike [`Self::update`], adds nothing to the transaction unless the object is to be written.
    pub fn replace<T: Typed>(&mut self, item: &Item<T>, edited: T) -> Result<(), ApiError> {
        let change = self.ops.admission().prepare_trusted_update(&item.object.clone().into(), edited.into())?;
        if let Change::Put(prepared) = change {
            let when = When::Revision(item.revision);
            self.writes.push(Op::Put { key: prepared.key, when, object: prepared.stored });
        }
        Ok(())
    }

    /// Assigns a Pod to another node, where it starts afresh under the same UID.
    pub(crate) fn rebind(&mut self, pod: &Item<Pod>, node: &str) -> Result<(), ApiError> {
        let mut moved = pod.object.clone();
        moved.spec.get_or_insert_default().node_name = Some(node.to_owned());
        let PodStatus { mut conditions, qos_class, resources, .. } = moved.status.take().unwrap_or_default();
        conditions.iter_mut().for_each(|all| all.retain(|condition| condition.type_ == "PodScheduled"));
        moved.status = Some(PodStatus {
            phase: Some("Pending".to_owned()),
            conditions,
            qos_class,
            resources,
            ..PodStatus::default()
        });
        self.replace(pod, moved)
    }

    pub fn push(&mut self, op: Op) {
        self.writes.push(op);
    }

    /// The transaction fails if the object exists.
    pub fn create<T: Typed>(&mut self, object: T) -> Result<(), ApiError> {
        let prepared = self.ops.admission().prepare_create(object.into(), Now::read().wall)?;
        self.writes.push(Op::Put { key: prepared.key, when: When::Absent, object: prepared.stored });
        Ok(())
    }

    /// Ignores the object's finalizers. The transaction fails if it has changed since it was read.
    pub fn delete<T: Typed>(&mut self, item: &Item<T>) {
        let key = key_of(T::RESOURCE, item.namespace(), item.name());
        self.writes.push(Op::Delete { key, when: When::Revision(item.revision) });
    }

    /// Removes a Pod without waiting for its node.
    pub fn remove(&mut self, pod: &Item<Pod>) {
        let key = key_of(Resource::Pod, pod.namespace(), pod.name());
        self.writes.push(Op::Delete { key, when: When::Uid(pod.uid().to_owned()) });
    }

    /// An Event about the claim of a bound volume.
    pub fn event(&mut self, volume: &Volume, reason: &'static str, message: String, warning: bool) {
        if trellis_model::storage::volume_phase(&volume.object) == "Bound" {
            self.claim_event(volume, reason, message, warning);
        }
    }

    /// An Event about the claim in `claimRef`. It is left out if it cannot be created.
    pub(crate) fn claim_event(&mut self, volume: &Volume, reason: &'static str, message: String, warning: bool) {
        let Some(claim) = volume.object.spec.as_ref().and_then(|spec| spec.claim_ref.clone()) else { return };
        let now = Now::read();
        let name = event_name(claim.name.as_deref().unwrap_or_default(), &format!("{:016x}", rand::random::<u64>()));
        let namespace = claim.namespace.clone();
        let record = EventRecord { about: claim, warning, reason, message, component: COMPONENT };
        let event = record.into_event(name, namespace, now.time());
        if let Ok(prepared) = self.ops.admission().prepare_create(event.into(), now.wall) {
            self.writes.push(Op::Put { key: prepared.key, when: When::Absent, object: prepared.stored });
        }
    }

    /// Returns false after a conflict.
    pub(crate) async fn commit(mut self) -> Result<bool, ApiError> {
        if self.writes.iter().all(|write| matches!(write, Op::Check { .. })) {
            return Ok(true);
        }
        self.ops.admission().extend(&mut self.writes)?;
        Ok(propose(self.ops, self.writes).await?.is_some())
    }
}

/// Builds and commits a transaction, and builds it again after a conflict.
pub(super) async fn transact<T>(
    ops: &Ops,
    build: impl Fn(&mut Transaction<'_>) -> Result<T, VolumeError>,
) -> Result<T, VolumeError> {
    for _ in 0..trellis_apiserver::ops::WRITE_ATTEMPTS {
        let mut transaction = Transaction::new(ops);
        let value = build(&mut transaction)?;
        if transaction.commit().await? {
            return Ok(value);
        }
        ops.backend().read_barrier().await?;
    }
    Err(ApiError::Precondition("the volume or its Pods keep changing; try again".to_owned()).into())
}

/// Returns the revision of each operation, or `None` after a conflict.
pub(crate) async fn propose(ops: &Ops, transaction: Vec<Op>) -> Result<Option<Vec<u64>>, ApiError> {
    match ops.backend().propose(Command::new(now_millis(), transaction)).await? {
        Outcome::Done { revisions, .. } => Ok(Some(revisions)),
        Outcome::Failed { .. } | Outcome::FencedOut { .. } => Ok(None),
        Outcome::TooLarge(limit) => Err(ApiError::TooLarge(limit)),
        Outcome::Refused(why) => Err(ApiError::Internal(why)),
    }
}
