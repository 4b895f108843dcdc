//! What each daemon has applied. A daemon without a report runs a release that cannot take part in a rotation.

use serde::{Deserialize, Serialize};
use trellis_apiserver::cluster_config::to_json;
use trellis_apiserver::names;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_proto::identity::Identity;
use trellis_store::{Op, Store, SysWhen};

use super::{commit, try_again};

const MAX_PROBLEM_BYTES: usize = 512;

/// What is stored under [`names::key_report`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub generation: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
    /// The hashes of the old and the new key of its last reissue.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
}

impl Report {
    /// The report, and the condition that it is still the same.
    pub(super) fn read(store: &Store, daemon: &Identity) -> (Option<Self>, SysWhen) {
        match store.sys_get(&names::key_report(daemon)) {
            Some(stored) => (serde_json::from_slice(&stored.value).ok(), SysWhen::Revision(stored.revision)),
            None => (None, SysWhen::Absent),
        }
    }

    pub(super) fn to_op(&self, daemon: &Identity, when: SysWhen) -> Result<Op, ApiError> {
        Ok(Op::SysPut { key: names::key_report(daemon), when, value: to_json(self)? })
    }
}

/// Stores what a daemon has applied, if that is new. `None` keeps the generation that it reported before.
///
/// # Errors
/// [`ApiError::Unavailable`].
pub async fn record(ops: &Ops, daemon: &Identity, generation: Option<u64>, problem: &str) -> Result<(), ApiError> {
    let (old, when) = Report::read(ops.store(), daemon);
    let mut new = old.clone().unwrap_or_default();
    new.generation = generation.unwrap_or(new.generation);
    // It ends up on an administrator's terminal.
    let fitting = problem.char_indices().take_while(|(at, c)| at + c.len_utf8() <= MAX_PROBLEM_BYTES);
    new.problem = fitting.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect();
    if old.as_ref() == Some(&new) || commit(ops, vec![new.to_op(daemon, when)?]).await? {
        return Ok(());
    }
    Err(try_again("the daemon's report was changed concurrently"))
}
