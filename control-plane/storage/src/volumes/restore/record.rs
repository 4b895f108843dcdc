//! The stored state of the cluster's current or last restore.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use trellis_apiserver::cluster_config::to_json;
use trellis_apiserver::ops::ApiError;
use trellis_proto::api::restore_status::Phase;
use trellis_proto::api::{RestoreStatus, RestoreVolume, restore_volume};
use trellis_store::{Op, Store, SysWhen};

pub(super) const KEY: &str = "restore/volumes";
/// These keep the record within the store's limit when every volume is delayed.
const MAX_MESSAGES: usize = 256;
const MAX_MESSAGE_BYTES: usize = 512;

/// The default, with an empty ID, stands for no restore.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    pub id: String,
    pub backup: String,
    pub requested_by: String,
    pub decision: Decision,
    pub node_map: BTreeMap<String, String>,
    /// Objects or nodes are replaced too, so Pods that the cluster no longer has may be running on newer data.
    pub expects_strays: bool,
    /// It is part of the restore of a Namespace, which has begun to replace objects.
    #[serde(default)]
    pub objects_replaced: bool,
    /// How many restores before this one have replaced data.
    pub earlier_commits: u64,
    /// By the name of the PersistentVolume.
    pub volumes: BTreeMap<String, Entry>,
}

/// How far the restore may go. Committing and cancelling are both final.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Decision {
    StageOnly,
    #[default]
    Prepare,
    Stop,
    Commit,
    Cancel {
        keep_pending: bool,
    },
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Entry {
    pub uid: String,
    /// `NAMESPACE/NAME`, or empty.
    pub claim: String,
    pub node: String,
    pub bytes: u64,
    /// It was closed to Pods before the restore began.
    pub was_pending: bool,
    /// It was given up while others were being swapped, so it must not run beside them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_closed: bool,
    pub state: State,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delay: Option<Delay>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// In the order in which a volume passes through them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum State {
    #[default]
    Unchecked,
    AwaitingData,
    Staged,
    Stopped,
    Swapped,
    Releasing,
    Restored,
    Skipped,
}

/// See [`restore_volume::Delay`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Delay {
    Waiting,
    Failing,
    Unsupported,
}

impl Entry {
    pub(crate) fn entering(&self, state: State) -> Self {
        Self { state, delay: None, message: String::new(), ..self.clone() }
    }

    pub(crate) fn delayed(&self, delay: Delay, message: String) -> Self {
        Self { delay: Some(delay), message, ..self.clone() }
    }

    pub(crate) fn skipped(&self, why: &str) -> Self {
        Self { message: why.to_owned(), ..self.entering(State::Skipped) }
    }

    fn status(&self, name: &str) -> RestoreVolume {
        let state = match self.state {
            State::Unchecked => restore_volume::State::Unchecked,
            State::AwaitingData => restore_volume::State::AwaitingData,
            State::Staged => restore_volume::State::Staged,
            State::Stopped => restore_volume::State::Stopped,
            State::Swapped => restore_volume::State::Swapped,
            State::Releasing => restore_volume::State::Releasing,
            State::Restored => restore_volume::State::Restored,
            State::Skipped => restore_volume::State::Skipped,
        };
        let delay = match self.delay {
            None => restore_volume::Delay::None,
            Some(Delay::Waiting) => restore_volume::Delay::Waiting,
            Some(Delay::Failing) => restore_volume::Delay::Failing,
            Some(Delay::Unsupported) => restore_volume::Delay::Unsupported,
        };
        let Self { claim, node, bytes, message, .. } = self.clone();
        RestoreVolume { name: name.to_owned(), claim, node, bytes, state: state.into(), delay: delay.into(), message }
    }
}

impl Record {
    pub fn read(store: &Store) -> Result<Self, ApiError> {
        Ok(Self::read_for_update(store)?.0)
    }

    /// Also returns the condition that the record has not changed since.
    pub(crate) fn read_for_update(store: &Store) -> Result<(Self, SysWhen), ApiError> {
        let Some(stored) = store.sys_get(KEY) else { return Ok((Self::default(), SysWhen::Absent)) };
        let record = serde_json::from_slice(&stored.value)
            .map_err(|error| ApiError::Internal(format!("cannot decode the record of the restore: {error}")))?;
        Ok((record, SysWhen::Revision(stored.revision)))
    }

    pub(crate) fn to_op(&self, when: SysWhen) -> Result<Op, ApiError> {
        Ok(Op::SysPut { key: KEY.to_owned(), when, value: to_json(self)? })
    }

    pub(crate) fn limit_messages(&mut self) {
        let messages = self.volumes.values_mut().map(|entry| &mut entry.message).filter(|text| !text.is_empty());
        for (index, message) in messages.enumerate() {
            let limit = if index < MAX_MESSAGES { MAX_MESSAGE_BYTES } else { 0 };
            message.truncate(message.floor_char_boundary(limit));
        }
    }

    /// The state of the volumes that are furthest behind.
    pub(crate) fn slowest(&self) -> State {
        self.volumes.values().map(|entry| entry.state).min().unwrap_or(State::Skipped)
    }

    pub(crate) fn is_in_progress(&self) -> bool {
        self.slowest() < State::Restored
    }

    /// From [`Decision::Stop`] on, the volumes refuse to be read.
    pub(crate) fn namespace_awaiting_swap(&self) -> Option<&str> {
        let is_before_stop = matches!(self.decision, Decision::StageOnly | Decision::Prepare);
        let claim = self.volumes.values().find_map(|entry| entry.claim.split_once('/'));
        let is_mixed = self.objects_replaced && self.is_in_progress() && is_before_stop;
        claim.map(|(namespace, _)| namespace).filter(|_| is_mixed)
    }

    pub(crate) fn commits(&self) -> u64 {
        self.earlier_commits + u64::from(self.decision == Decision::Commit)
    }

    pub fn is_cancelled(&self) -> bool {
        matches!(self.decision, Decision::Cancel { .. })
    }

    pub fn phase(&self) -> Phase {
        match self.slowest() {
            _ if self.id.is_empty() => Phase::None,
            State::Skipped if self.is_cancelled() => Phase::Cancelled,
            _ if self.is_cancelled() => Phase::Cancelling,
            State::Restored | State::Skipped => Phase::Completed,
            State::Swapped | State::Releasing => Phase::Releasing,
            _ if self.decision == Decision::Commit => Phase::Swapping,
            _ if self.decision == Decision::Stop => Phase::Stopping,
            State::Unchecked => Phase::Checking,
            State::AwaitingData | State::Staged | State::Stopped => Phase::Staging,
        }
    }

    pub fn status(&self, pending_volumes: Vec<String>) -> RestoreStatus {
        RestoreStatus {
            id: self.id.clone(),
            phase: self.phase().into(),
            backup: self.backup.clone(),
            requested_by: self.requested_by.clone(),
            volumes: self.volumes.iter().map(|(name, entry)| entry.status(name)).collect(),
            pending_volumes,
            objects_replaced: self.objects_replaced,
        }
    }
}
