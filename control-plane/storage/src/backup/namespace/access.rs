//! Names those who get access from a Namespace's restored objects, and do not have it now.

use trellis_base::regained_access::by_rbac_object;
use trellis_model::{AnyObject, Resource};

use super::contents::{Objects, key};
use super::plan::Input;

/// One warning for each holder.
pub(super) fn warnings(input: &Input<'_>, wanted: &Objects) -> serde_json::Result<Vec<String>> {
    let mut holders = Vec::new();
    for saved in wanted.values() {
        let current = input.current.objects.get(&key(saved));
        let label = || format!("{} {}", saved.kind().name(), saved.name());
        match saved.kind() {
            Resource::Role | Resource::RoleBinding => {
                let current = current.map(AnyObject::encode);
                holders.extend(by_rbac_object(saved.kind(), &label(), &saved.encode(), current.as_deref())?);
            }
            Resource::ServiceAccount
                if input.saved.copy_of.is_none() && current.map(AnyObject::uid) != Some(saved.uid()) =>
            {
                holders.push(format!("the unexpired tokens of the deleted {}", label()));
            }
            _ => {}
        }
    }
    Ok(holders.into_iter().map(|holder| format!("the restore gives access to {holder}")).collect())
}
