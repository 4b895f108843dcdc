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
    for kind in [Resource::ClusterRoleBinding, Resource::RoleBinding] {
        for binding in snapshot::all(restored, kind) {
            for subject in returning_subjects(&binding, member)? {
                all.push(format!("{} {:?}, through {}", subject.kind.to_lowercase(), subject.name, label(&binding)));
            }
        }
    }
    for kind in [Resource::ClusterRole, Resource::Role] {
        for role in snapshot::all(restored, kind) {
            if regains_rules(&role, member)? {
                all.push(format!("whoever is bound to {}, which has its earlier rules", label(&role)));
            }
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

fn regains_rules(restored: &Versioned, member: &Objects) -> anyhow::Result<bool> {
    let role: Role = serde_json::from_slice(&restored.object.json)?;
    let own: Role = match member.get(&restored.key) {
        Some(own) => serde_json::from_slice(&own.object.json)?,
        None => Role::default(),
    };
    let kept = own.rules.unwrap_or_default();
    Ok(role.rules.iter().flatten().any(|rule| !kept.contains(rule)))
}

fn returning_subjects(restored: &Versioned, member: &Objects) -> anyhow::Result<Vec<Subject>> {
    let binding: Binding = serde_json::from_slice(&restored.object.json)?;
    let mut subjects = binding.subjects.unwrap_or_default();
    if let Some(own) = member.get(&restored.key) {
        let own: Binding = serde_json::from_slice(&own.object.json)?;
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
