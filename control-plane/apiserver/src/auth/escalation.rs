//! Escalation prevention: a user can put into a role, or bind, only permissions that the user already has.

use trellis_model::k8s_openapi::api::rbac::v1::{PolicyRule, RoleRef};
use trellis_model::rbac::{self, Access, ResourceAccess};
use trellis_model::{AnyObject, Resource};

use super::{Auth, Caller, default_roles, methods};
use crate::error::ApiError;

/// A rule stands for the product of its lists, and each permission is compared with each of the user's rules.
const MAX_PERMISSIONS: usize = 20_000;
const MAX_LISTED: usize = 10;

/// Whether an update changes only finalizers and owners, which grants nothing.
fn changes_only_lifetime(old: &AnyObject, new: &AnyObject) -> bool {
    let without_lifetime = |object: &AnyObject| {
        let mut object = object.clone();
        let metadata = object.meta_mut();
        (metadata.finalizers, metadata.owner_references) = (None, None);
        (metadata.managed_fields, metadata.resource_version) = (None, None);
        object
    };
    without_lifetime(old) == without_lifetime(new)
}

impl Auth {
    /// Refuses a role or binding that would grant more than its author has, and a certificate for which the author is
    /// neither approver nor signer.
    pub(crate) fn prevent_escalation(
        &self,
        caller: &Caller,
        old: Option<&AnyObject>,
        new: &AnyObject,
    ) -> Result<(), ApiError> {
        if caller.is_trusted() {
            return Ok(());
        }
        let aggregates =
            |object: &AnyObject| matches!(object, AnyObject::ClusterRole(r) if r.aggregation_rule.is_some());
        if let (Some(AnyObject::CertificateSigningRequest(old)), AnyObject::CertificateSigningRequest(new)) = (old, new)
        {
            return self.check_signer(caller, old, new);
        }
        if new.kind().group() != rbac::GROUP || old.is_some_and(|old| changes_only_lifetime(old, new)) {
            return Ok(());
        }
        let rules = match new {
            AnyObject::RoleBinding(binding) => return self.check_binding(caller, new, &binding.role_ref),
            AnyObject::ClusterRoleBinding(binding) => return self.check_binding(caller, new, &binding.role_ref),
            AnyObject::Role(role) => role.rules.as_deref(),
            AnyObject::ClusterRole(role) => role.rules.as_deref(),
            _ => return Ok(()),
        };
        if self.may(caller, "escalate", new.kind(), new.namespace(), new.name()) {
            return Ok(());
        }
        if aggregates(new) || old.is_some_and(aggregates) {
            let why = "must have cluster-admin privileges to use the aggregationRule";
            let held = self.check_held(caller, new, &default_roles::cluster_admin());
            return held.map_err(|_| ApiError::forbidden(new.kind(), new.name(), why));
        }
        self.check_held(caller, new, rules.unwrap_or_default())
    }

    fn may(&self, caller: &Caller, verb: &str, kind: Resource, namespace: &str, name: &str) -> bool {
        let access =
            ResourceAccess { verb, group: rbac::GROUP, resource: kind.plural(), subresource: "", namespace, name };
        self.decide_locally(caller, &Access::Resource(access)).is_some()
    }

    fn check_binding(&self, caller: &Caller, binding: &AnyObject, role: &RoleRef) -> Result<(), ApiError> {
        let kind = if role.kind == "Role" { Resource::Role } else { Resource::ClusterRole };
        if self.may(caller, "bind", kind, binding.namespace(), &role.name) {
            return Ok(());
        }
        let policy = self.policy();
        let rules = policy.role(role, binding.namespace()).ok_or_else(|| ApiError::not_found(kind, &role.name))?;
        self.check_held(caller, binding, rules)
    }

    fn check_held(&self, caller: &Caller, object: &AnyObject, rules: &[PolicyRule]) -> Result<(), ApiError> {
        let held = self.rules_of(caller, object.namespace());
        let refuse = |why: String| {
            tracing::warn!(%caller, kind = %object.kind(), name = object.name(), "refused an escalation of privileges");
            Err(ApiError::forbidden(object.kind(), object.name(), why))
        };
        let wanted = || rules.iter().flat_map(|rule| rbac::permissions(rule, object.namespace()));
        let size = |list: &Option<Vec<String>>| list.as_ref().map_or(0, Vec::len).max(1);
        let count = |rule: &PolicyRule| {
            let lists = [&rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls];
            lists.into_iter().map(size).fold(rule.verbs.len(), usize::saturating_mul)
        };
        if rules.iter().map(count).fold(0, usize::saturating_add) > MAX_PERMISSIONS {
            return refuse(format!(
                "a role with more than {MAX_PERMISSIONS} permissions needs the verb escalate or bind"
            ));
        }
        let missing = wanted().filter(|access| !held.iter().any(|rule| methods::allows(rule, access)));
        let mut listed: Vec<String> = missing.take(MAX_LISTED + 1).map(|access| access.to_string()).collect();
        if listed.is_empty() {
            return Ok(());
        }
        if let Some(last) = listed.get_mut(MAX_LISTED) {
            "and more".clone_into(last);
        }
        let user = caller.user_name();
        refuse(format!(
            "user {user:?} is attempting to grant RBAC permissions not currently held: {}",
            listed.join("; ")
        ))
    }
}
