//! The records of users: who has a certificate, and which certificates are valid after a revocation.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding, Subject};
use trellis_apiserver::admission::stored_in;
use trellis_apiserver::names;
use trellis_apiserver::ops::{ApiError, Ops, now_millis};
use trellis_proto::pki;
use trellis_store::{Command, Op, Outcome, Store, SysValue, SysWhen};

/// Keys that are valid for a user after a revocation. The oldest is dropped first.
const MAX_KEYS: usize = 64;
/// Records of expired certificates that are deleted along with each new certificate.
const SWEPT_AT_ONCE: usize = 100;

/// What shows that a user of some name exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Evidence {
    Certificate,
    /// A binding or an earlier revocation. Releases before 0.10.0 did not record their certificates.
    Mention,
    None,
}

pub(super) fn evidence(store: &Store, name: &str) -> Result<Evidence, ApiError> {
    if store.sys_get(&names::user(name)).is_some() {
        return Ok(Evidence::Certificate);
    }
    if store.sys_get(&names::revoked_user(name)).is_some() || in_bindings(store)?.contains(name) {
        return Ok(Evidence::Mention);
    }
    Ok(Evidence::None)
}

/// The users who have a certificate or a binding, unless all their certificates are revoked.
pub(crate) fn active(store: &Store) -> Result<BTreeSet<String>, ApiError> {
    let mut users = in_bindings(store)?;
    users.retain(|name| !name.starts_with("system:"));
    let prefix = names::user("");
    for (key, record) in store.sys_list(&prefix) {
        if !has_expired(&record) {
            users.insert(key[prefix.len()..].to_owned());
        }
    }
    users.retain(|name| store.sys_get(&names::revoked_user(name)).is_none_or(|record| !record.value.is_empty()));
    Ok(users)
}

fn in_bindings(store: &Store) -> Result<BTreeSet<String>, ApiError> {
    let mut subjects: Vec<Subject> = Vec::new();
    for (_, binding) in stored_in::<RoleBinding>(store, "")? {
        subjects.extend(binding.subjects.unwrap_or_default());
    }
    for (_, binding) in stored_in::<ClusterRoleBinding>(store, "")? {
        subjects.extend(binding.subjects.unwrap_or_default());
    }
    Ok(subjects.into_iter().filter(|subject| subject.kind == "User").map(|subject| subject.name).collect())
}

fn expiry_seconds(record: &SysValue) -> u64 {
    String::from_utf8_lossy(&record.value).parse().unwrap_or_default()
}

fn has_expired(record: &SysValue) -> bool {
    expiry_seconds(record) < now_millis() / 1_000
}

/// Records a new certificate. If the user was revoked before, it makes `digest` valid, which is that of the certificate's
/// key. Where the user chooses the key, which may be a revoked one, it must be that of the certificate itself.
pub(super) async fn enroll(ops: &Ops, name: &str, certificate: &str, digest: &str) -> Result<(), ApiError> {
    let (_, not_after) = pki::validity(certificate).map_err(|error| ApiError::Internal(error.to_string()))?;
    ops.backend().read_barrier().await?;
    let store = ops.store();
    let key = names::user(name);
    let earlier = store.sys_get(&key).as_ref().map_or(0, expiry_seconds);
    let expiry = not_after.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs().max(earlier);
    let mut writes = vec![Op::SysPut { key, when: SysWhen::Always, value: expiry.to_string().into() }];
    writes.extend(acceptance(store, name, digest));
    if ops.backend().propose(Command::new(now_millis(), writes)).await?.done().is_none() {
        let why = format!("user {name:?} was changed concurrently; try again");
        return Err(ApiError::Unavailable { why, leader: None });
    }
    sweep(ops).await;
    Ok(())
}

fn acceptance(store: &Store, name: &str, digest: &str) -> Option<Op> {
    let key = names::revoked_user(name);
    let record = store.sys_get(&key)?;
    let known = String::from_utf8_lossy(&record.value);
    if known.lines().any(|line| line == digest) {
        return None;
    }
    let keys: Vec<&str> = std::iter::once(digest).chain(known.lines()).take(MAX_KEYS).collect();
    Some(Op::SysPut { key, when: SysWhen::Revision(record.revision), value: keys.join("\n").into() })
}

async fn sweep(ops: &Ops) {
    let expired = ops.store().sys_list(&names::user("")).into_iter().filter(|(_, record)| has_expired(record));
    let deletes: Vec<Op> = expired
        .take(SWEPT_AT_ONCE)
        .map(|(key, record)| Op::SysDelete { key, when: SysWhen::Revision(record.revision) })
        .collect();
    if !deletes.is_empty() {
        // If it fails, the next certificate repeats it.
        drop(ops.backend().propose(Command::new(now_millis(), deletes)).await);
    }
}

pub(super) async fn revoke(ops: &Ops, name: &str) -> Result<(), ApiError> {
    let put = Op::SysPut { key: names::revoked_user(name), when: SysWhen::Always, value: Bytes::new() };
    match ops.backend().propose(Command::new(now_millis(), vec![put])).await? {
        Outcome::Done { .. } => Ok(()),
        other => Err(ApiError::Internal(format!("cannot store the revocation: {other:?}"))),
    }
}
