//! The Roles and bindings of a cluster, decoded, and what they grant a user.

use std::collections::HashMap;
use std::sync::Arc;

use trellis_model::k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, RoleRef, Subject,
};
use trellis_model::rbac::Access;
use trellis_model::{Resource, Typed};
use trellis_store::{Derived, Store, Versioned};

use super::methods;
use super::user::{UserInfo, split_service_account};

/// A RoleBinding, or a ClusterRoleBinding if `namespace` is empty.
#[derive(Debug)]
pub(super) struct Binding {
    namespace: String,
    name: String,
    role: RoleRef,
    subjects: Vec<Subject>,
}

impl Binding {
    fn applies_to(&self, user: &UserInfo) -> bool {
        self.subjects.iter().any(|subject| match &*subject.kind {
            "User" => subject.name == user.name,
            "Group" => user.is_in(&subject.name),
            "ServiceAccount" => {
                let namespace = subject.namespace.as_deref().filter(|n| !n.is_empty()).unwrap_or(&self.namespace);
                split_service_account(&user.name) == Some((namespace, &subject.name))
            }
            _ => false,
        })
    }

    /// The reason in an access review.
    pub(super) fn reason(&self) -> String {
        let binding = match &*self.namespace {
            "" => format!("ClusterRoleBinding {:?}", self.name),
            namespace => format!("RoleBinding \"{}/{namespace}\"", self.name),
        };
        format!("RBAC: allowed by {binding} of {} {:?}", self.role.kind, self.role.name)
    }
}

/// All RBAC objects at one revision. The empty Namespace holds the cluster-wide ones.
#[derive(Debug, Default)]
pub struct Policy {
    /// By Namespace, then by name.
    roles: HashMap<String, HashMap<String, Vec<PolicyRule>>>,
    bindings: HashMap<String, Vec<Binding>>,
}

/// The objects of kind `T`. One that cannot be decoded grants nothing.
fn decoded<T: Typed>(lists: &[Vec<Arc<Versioned>>]) -> impl Iterator<Item = (String, String, T)> {
    lists.iter().flatten().filter(|stored| stored.key.kind == T::RESOURCE.name()).filter_map(|stored| {
        let object = T::from_json(&stored.object.json)
            .inspect_err(|error| tracing::error!(key = %stored.key, %error, "ignoring an unreadable RBAC object"));
        Some((stored.key.namespace.clone(), stored.key.name.clone(), object.ok()?))
    })
}

impl Policy {
    /// The policy in `store`, kept current.
    pub fn of(store: Store) -> Derived<Self> {
        let kinds = [Resource::ClusterRole, Resource::ClusterRoleBinding, Resource::Role, Resource::RoleBinding];
        Derived::new(store, &kinds, |lists| {
            let mut policy = Self::default();
            let roles = decoded::<Role>(&lists).map(|(namespace, name, role)| (namespace, name, role.rules));
            let cluster_roles = decoded::<ClusterRole>(&lists).map(|(none, name, role)| (none, name, role.rules));
            for (namespace, name, rules) in roles.chain(cluster_roles) {
                policy.roles.entry(namespace).or_default().insert(name, rules.unwrap_or_default());
            }
            let bindings = decoded::<RoleBinding>(&lists).map(|(ns, name, b)| (ns, name, b.role_ref, b.subjects));
            let cluster = decoded::<ClusterRoleBinding>(&lists).map(|(ns, name, b)| (ns, name, b.role_ref, b.subjects));
            for (namespace, name, role, subjects) in bindings.chain(cluster) {
                let binding =
                    Binding { namespace: namespace.clone(), name, role, subjects: subjects.unwrap_or_default() };
                policy.bindings.entry(namespace).or_default().push(binding);
            }
            policy
        })
    }

    /// The rules of the role that a binding in `namespace` refers to; `None` if it does not exist.
    pub(super) fn role(&self, role: &RoleRef, namespace: &str) -> Option<&[PolicyRule]> {
        let namespace = if role.kind == "Role" { namespace } else { "" };
        self.roles.get(namespace)?.get(&role.name).map(Vec::as_slice)
    }

    /// Every rule that applies to `user` in `namespace`, with the binding that grants it.
    pub(super) fn rules<'a>(
        &'a self,
        user: &'a UserInfo,
        namespace: &str,
    ) -> impl Iterator<Item = (&'a Binding, &'a PolicyRule)> + use<'a> {
        let scopes = [self.bindings.get(""), self.bindings.get(namespace).filter(|_| !namespace.is_empty())];
        scopes.into_iter().flatten().flatten().filter(|binding| binding.applies_to(user)).flat_map(|binding| {
            self.role(&binding.role, &binding.namespace).unwrap_or_default().iter().map(move |rule| (binding, rule))
        })
    }

    /// The first binding that allows the access.
    pub(super) fn allowing<'a>(&'a self, user: &'a UserInfo, access: &Access<'_>) -> Option<&'a Binding> {
        self.rules(user, access.namespace()).find(|(_, rule)| methods::allows(rule, access)).map(|(binding, _)| binding)
    }
}
