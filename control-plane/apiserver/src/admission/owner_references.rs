//! Removes owner references that are listed twice, as kube-apiserver does before it validates an object.

use std::collections::HashSet;

use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// UIDs that the warning names.
const MAX_LISTED: usize = 10;

/// Keeps the first of references that are equal in every field. Returns a warning if it removed any.
pub(super) fn deduplicate(meta: &mut ObjectMeta) -> Option<String> {
    let owners = meta.owner_references.as_mut().filter(|owners| owners.len() > 1)?;
    let mut seen = HashSet::new();
    let mut duplicates = Vec::new();
    owners.retain(|owner| {
        let names = [&owner.api_version, &owner.kind, &owner.name, &owner.uid].map(String::clone);
        let is_first = seen.insert((names, owner.controller, owner.block_owner_deletion));
        if !is_first && duplicates.len() < MAX_LISTED {
            let uid: String = owner.uid.chars().take(64).collect();
            duplicates.push(uid.escape_debug().to_string());
        }
        is_first
    });
    if duplicates.is_empty() {
        return None;
    }
    Some(format!(".metadata.ownerReferences contains duplicate entries, which were removed: {}", duplicates.join(", ")))
}
