//! Lists who has access after a restore, although it may have been revoked since the backup.

use trellis_apiserver::names;
use trellis_base::reader;
use trellis_base::regained_access::by_rbac_object;
use trellis_model::Resource;
use trellis_store::{Store, Versioned};

use super::Objects;
use crate::pki::{administrators, token_secrets, users};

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
        for object in reader::all(restored, kind) {
            let current = member.get(&object.key).map(|own| &*own.object.json);
            all.extend(by_rbac_object(kind, &label(&object), &object.object.json, current)?);
        }
    }
    for account in reader::all(restored, Resource::ServiceAccount) {
        let uid = &account.object.index.uid;
        let was_deleted = member.get(&account.key).is_none_or(|own| own.object.index.uid != *uid);
        // Only an account that owns objects returns with its old UID.
        if was_deleted && !restored.by_owner(uid).is_empty() {
            all.push(format!("the earlier tokens of {}", label(&account)));
        }
    }
    for node in reader::all(restored, Resource::Node) {
        if !member.contains_key(&node.key) {
            all.push(format!(
                "node {:?}, until its certificates expire or another machine takes its name",
                node.key.name
            ));
        }
    }
    Ok(all)
}

fn label(object: &Versioned) -> String {
    let key = &object.key;
    if key.namespace.is_empty() {
        format!("{} {}", key.kind, key.name)
    } else {
        format!("{} {}/{}", key.kind, key.namespace, key.name)
    }
}
