//! Names those who get access back when a restore brings an earlier role or binding.

use k8s_openapi::api::rbac::v1::{PolicyRule, RoleRef, Subject};
use serde::Deserialize;
use trellis_model::Resource;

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

/// Those who gain access when a role or binding, given as JSON, replaces the `current` one. Other kinds give none.
pub fn by_rbac_object(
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
