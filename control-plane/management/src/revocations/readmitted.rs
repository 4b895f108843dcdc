//! Lists who has access after a restore, although it may have been revoked since the backup.

use k8s_openapi::api::rbac::v1::{PolicyRule, RoleRef, Subject};
use serde::Deserialize;
use trellis_apiserver::names;
use trellis_model::Resource;
use trellis_store::{Store, Versioned};

use super::Objects;
use crate::pki::{administrators, token_secrets, users};
use crate::volumes::snapshot;

/// What both kinds of binding have.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Binding {
    role_ref: RoleRef,
    subjects: Option<Vec<Subject>>,
}

/// What both kinds of role have.
#[derive(Default, Deserialize)]
struct Role {
    rules: Option<Vec<PolicyRule>>,
}

/// Every holder of a credential that the backup knows.
pub(super) fn everyone(restored: &Store) -> anyhow::Result<Vec<String>> {
    let mut all = Vec::new();
    all.extend(administrators::active(restored).iter().map(|name| format!("administrator {name:?}")));
    all.extend(users::active(restored)?.iter().map(|name| format!("user {name:?}")));
    all.extend(token_secrets::all(restored).iter().map(|secret| format!("the token in {}", label(secret))));
    let prefix = names::registration("");
    for (key, _) in restored.sys_list(&prefix) {
        all.push(format!("node {:?}", &key[prefix.len()..]));
    }
    Ok(all)
}

/// Those who get access from an object that the member no longer had.
pub(super) fn by_objects(restored: &Store, member: &Objects) -> anyhow::Result<Vec<String>> {
    let mut all = Vec::new();
    for kind in [Resource::ClusterRoleBinding, Resource::RoleBinding, Resource::ClusterRole, Resource::Role] {
        for object in snapshot::all(restored, kind) {
            let current = member.get(&object.key).map(|own| &*own.object.json);
            all.extend(by_rbac_object(kind, &label(&object), &object.object.json, current)?);
        }
    }
    for account in snapshot::all(restored, Resource::ServiceAccount) {
        let uid = &account.object.index.uid;
        let was_deleted = member.get(&account.key).is_none_or(|own| own.object.index.uid != *uid);
        // Only an account that owns objects returns with its old UID.
        if was_deleted && !restored.by_owner(uid).is_empty() {
            all.push(format!("the earlier tokens of {}", label(&account)));
        }
    }
    for node in snapshot::all(restored, Resource::Node) {
        if !member.contains_key(&node.key) {
            all.push(format!(
                "node {:?}, until its certificates expire or another machine takes its name",
                node.key.name
            ));
        }
    }
    Ok(all)
}

/// Those who gain access when a role or binding, given as JSON, replaces the `current` one. Other kinds give none.
pub(crate) fn by_rbac_object(
    kind: Resource,
    label: &str,
    restored: &[u8],
    current: Option<&[u8]>,
) -> serde_json::Result<Vec<String>> {
    Ok(match kind {
        Resource::ClusterRoleBinding | Resource::RoleBinding => {
            let describe =
                |subject: Subject| format!("{} {:?}, through {label}", subject.kind.to_lowercase(), subject.name);
            returning_subjects(restored, current)?.into_iter().map(describe).collect()
        }
        Resource::ClusterRole | Resource::Role if regains_rules(restored, current)? => {
            vec![format!("whoever is bound to {label}, which has its earlier rules")]
        }
        _ => Vec::new(),
    })
}

fn regains_rules(restored: &[u8], current: Option<&[u8]>) -> serde_json::Result<bool> {
    let role: Role = serde_json::from_slice(restored)?;
    let own: Role = current.map(serde_json::from_slice).transpose()?.unwrap_or_default();
    let kept = own.rules.unwrap_or_default();
    Ok(role.rules.iter().flatten().any(|rule| !kept.contains(rule)))
}

fn returning_subjects(restored: &[u8], current: Option<&[u8]>) -> serde_json::Result<Vec<Subject>> {
    let binding: Binding = serde_json::from_slice(restored)?;
    let mut subjects = binding.subjects.unwrap_or_default();
    if let Some(own) = current {
        let own: Binding = serde_json::from_slice(own)?;
        if own.role_ref == binding.role_ref {
            let kept = own.subjects.unwrap_or_default();
            subjects.retain(|subject| !kept.contains(subject));
        }
    }
    Ok(subjects)
}

fn label(object: &Versioned) -> String {
    let key = &object.key;
    if key.namespace.is_empty() {
        format!("{} {}", key.kind, key.name)
    } else {
        format!("{} {}/{}", key.kind, key.namespace, key.name)
    }
}
