//! Administrators' certificates: issuing and revoking them.
//!
//! Revocation is by name. The certificate to revoke is usually lost, and its holder could have had further keys signed
//! for the same name. So once a name was revoked, only the keys that its record lists are accepted.
//!
//! The key that makes a revocation stays valid, and each change is conditional on the caller's own record. Therefore
//! an administrator always remains, even if two revoke each other at the same moment.

use serde::{Deserialize, Serialize};
use trellis_apiserver::cluster_config::to_json;
use trellis_apiserver::names;
use trellis_apiserver::ops::{ApiError, Ops, now_millis};
use trellis_proto::api;
use trellis_proto::identity::Identity;
use trellis_store::{Command, Op, Outcome, Store, SysWhen};

use super::UnknownName;

const MAX_NAMES: usize = 256;
/// Keys issued for one name since its last revocation. The oldest makes way, so that issuing always works.
const MAX_KEYS: usize = 64;
/// Attempts when another change was faster.
const ATTEMPTS: usize = 8;

/// What is stored under [`names::administrator`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// When the name was last revoked.
    revoked_millis: Option<u64>,
    /// After a revocation: the hashes of the keys that are accepted.
    keys: Vec<String>,
}

impl Record {
    /// The record, and the condition that it is still the same. The administrator from `cluster init` exists without one.
    fn read(store: &Store, name: &str) -> (Option<Self>, SysWhen) {
        match store.sys_get(&names::administrator(name)) {
            Some(found) => {
                // A record that cannot be read accepts no key.
                let unreadable = |_| Self { revoked_millis: Some(0), keys: Vec::new() };
                (
                    Some(serde_json::from_slice(&found.value).unwrap_or_else(unreadable)),
                    SysWhen::Revision(found.revision),
                )
            }
            None => ((name == Identity::admin().name()).then(Self::default), SysWhen::Absent),
        }
    }

    fn accepts(&self, key: &str) -> bool {
        self.revoked_millis.is_none() || self.keys.iter().any(|known| known == key)
    }

    fn put(&self, name: &str, when: SysWhen) -> Result<Op, ApiError> {
        Ok(Op::SysPut { key: names::administrator(name), when, value: to_json(self)? })
    }
}

/// The holder of an administrator's certificate.
#[derive(Debug, Clone, Copy)]
pub struct Holder<'a> {
    pub name: &'a str,
    /// The hash of the certificate's public key.
    pub key: &'a str,
}

impl Holder<'_> {
    pub(crate) fn is_revoked(self, store: &Store) -> bool {
        Record::read(store, self.name).0.is_some_and(|record| !record.accepts(self.key))
    }

    pub(crate) fn revoked_error(self) -> ApiError {
        ApiError::Unauthenticated(format!(
            "this certificate of administrator {:?} was revoked; get a new one from another administrator (`trellis \
             cluster admin create`), or run `sudo trellis cluster context` on a control-plane member",
            self.name
        ))
    }
}

/// The write that makes a new key valid for a name; `None` if it is valid already.
pub(crate) fn enrollment(store: &Store, holder: Holder<'_>) -> Result<Option<Op>, ApiError> {
    let Holder { name, key } = holder;
    match Record::read(store, name) {
        (Some(record), _) if record.accepts(key) => Ok(None),
        (Some(mut record), when) => {
            if record.keys.len() >= MAX_KEYS {
                record.keys.remove(0);
            }
            record.keys.push(key.to_owned());
            record.put(name, when).map(Some)
        }
        (None, when) => {
            check_room_for_name(store)?;
            Record::default().put(name, when).map(Some)
        }
    }
}

fn check_room_for_name(store: &Store) -> Result<(), ApiError> {
    if store.sys_list(&names::administrator("")).len() >= MAX_NAMES {
        return Err(ApiError::Precondition(format!(
            "the cluster has {MAX_NAMES} administrator names, which is the limit; reuse a revoked one"
        )));
    }
    Ok(())
}

/// Whether `name` was revoked in `store`, and never according to `replacement`, which is another state's record.
pub(crate) fn would_readmit(store: &Store, name: &str, replacement: &[u8]) -> bool {
    let was_revoked = Record::read(store, name).0.is_some_and(|record| record.revoked_millis.is_some());
    was_revoked && serde_json::from_slice::<Record>(replacement).is_ok_and(|record| record.revoked_millis.is_none())
}

/// Commits the write to `name`'s record that `plan` returns, provided that `caller` has not been revoked.
async fn change(
    ops: &Ops,
    caller: Option<Holder<'_>>,
    name: &str,
    plan: impl Fn(&Store) -> Result<Option<Op>, ApiError>,
) -> Result<(), ApiError> {
    let store = ops.store();
    for _ in 0..ATTEMPTS {
        ops.backend().read_barrier().await?;
        // Planned first: if the caller is revoked after the check below, one of the conditions fails.
        let mut writes: Vec<Op> = plan(store)?.into_iter().collect();
        if let Some(caller) = caller {
            let (record, when) = Record::read(store, caller.name);
            let record = record.unwrap_or_default();
            if !record.accepts(caller.key) {
                return Err(caller.revoked_error());
            }
            if caller.name != name && !writes.is_empty() {
                writes.push(record.put(caller.name, when)?);
            }
        }
        if writes.is_empty() {
            return Ok(());
        }
        match ops.backend().propose(Command::new(now_millis(), writes)).await? {
            Outcome::Done { .. } => return Ok(()),
            Outcome::Failed { .. } => {}
            other => return Err(ApiError::Internal(format!("changing administrator {name:?}: {other:?}"))),
        }
    }
    Err(ApiError::Unavailable { why: "the administrators keep changing; try again".into(), leader: None })
}

/// Records a key that is about to get a certificate. `caller` is `None` for a member, which holds the CA's key.
pub(crate) async fn enroll(ops: &Ops, caller: Option<Holder<'_>>, new: Holder<'_>) -> Result<(), ApiError> {
    change(ops, caller, new.name, |store| enrollment(store, new)).await
}

/// Revokes every key of `name` except the caller's.
pub(crate) async fn revoke(ops: &Ops, caller: Holder<'_>, name: &str, unknown: UnknownName) -> Result<(), ApiError> {
    let plan = |store: &Store| {
        let (record, when) = Record::read(store, name);
        if record.is_none() {
            if unknown == UnknownName::Refuse && caller.name != name {
                return Err(ApiError::NotFound { plural: "administrators".into(), name: name.to_owned() });
            }
            check_room_for_name(store)?;
        }
        let keys = if caller.name == name { vec![caller.key.to_owned()] } else { Vec::new() };
        Record { revoked_millis: Some(now_millis()), keys }.put(name, when).map(Some)
    };
    change(ops, Some(caller), name, plan).await
}

/// The names that have a valid certificate.
pub(crate) fn active(store: &Store) -> Vec<String> {
    let first = Identity::admin();
    let all = list(store, Holder { name: first.name(), key: "" });
    all.into_iter().filter(|administrator| administrator.active).map(|administrator| administrator.name).collect()
}

/// All administrators, by name.
pub(crate) fn list(store: &Store, caller: Holder<'_>) -> Vec<api::Administrator> {
    let prefix = names::administrator("");
    let recorded = store.sys_list(&prefix).into_iter().map(|(key, _)| key[prefix.len()..].to_owned());
    let all: std::collections::BTreeSet<String> =
        recorded.chain([Identity::admin().name().to_owned(), caller.name.to_owned()]).collect();
    let describe = |name: String| {
        let record = Record::read(store, &name).0.unwrap_or_default();
        api::Administrator {
            revoked_unix_seconds: record.revoked_millis.unwrap_or(0) / 1_000,
            active: record.revoked_millis.is_none() || !record.keys.is_empty(),
            caller: name == caller.name,
            name,
        }
    };
    all.into_iter().map(describe).collect()
}
