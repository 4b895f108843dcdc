//! Callers whose rights come from RBAC: users, ServiceAccounts and impersonated identities.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde_json::{Value, json};
use trellis_model::Resource;
use trellis_model::rbac::{Access, ResourceAccess};

use super::Verb;
use super::claims::{Claims, IdToken};
use crate::target::Target;

/// The group of every caller with a valid credential.
pub(crate) const AUTHENTICATED: &str = "system:authenticated";
/// The group that may do everything, whatever the bindings say.
pub(crate) const MASTERS: &str = "system:masters";
/// The group by which policies and webhooks recognize node agents. Bindings to it grant an agent nothing.
pub(super) const NODES: &str = "system:nodes";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// A caller as RBAC sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserInfo {
    /// Such as `jane` or `system:serviceaccount:default:app`.
    pub name: String,
    /// Empty unless it is a ServiceAccount.
    pub uid: String,
    /// Its groups.
    pub groups: Vec<String>,
    /// Further facts, such as the Pod that its token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// A user with these groups and [`AUTHENTICATED`].
    pub fn authenticated(name: String, mut groups: Vec<String>) -> Self {
        if !groups.iter().any(|group| group == AUTHENTICATED) {
            groups.push(AUTHENTICATED.to_owned());
        }
        Self { name, groups, ..Self::default() }
    }

    /// A ServiceAccount with its groups.
    pub fn service_account(namespace: &str, name: &str) -> Self {
        let groups = vec!["system:serviceaccounts".to_owned(), format!("system:serviceaccounts:{namespace}")];
        Self::authenticated(format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}"), groups)
    }

    /// Whether it is in `group`.
    pub fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|own| own == group)
    }

    /// As audit events and admission reviews show it.
    pub(crate) fn to_json(&self) -> Value {
        let mut value = json!({"username": self.name, "groups": self.groups});
        if !self.uid.is_empty() {
            value["uid"] = json!(self.uid);
        }
        if !self.extra.is_empty() {
            value["extra"] = json!(self.extra);
        }
        value
    }
}

/// The Namespace and name in the user name of a ServiceAccount.
pub(crate) fn split_service_account(user_name: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user_name.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')?;
    (!namespace.is_empty() && !name.is_empty() && !name.contains(':')).then_some((namespace, name))
}

/// A caller under RBAC. Two are equal if they have the same name, so they share their limits.
#[derive(Debug, Clone)]
pub struct User {
    pub(super) info: Arc<UserInfo>,
    /// The token that it logged in with, which may expire during a stream of writes.
    pub(super) token: Option<Token>,
    pub(super) grant: Option<Arc<Grant>>,
}

/// A verified bearer token.
#[derive(Debug, Clone)]
pub(super) enum Token {
    ServiceAccount(Arc<Claims>),
    Oidc(Arc<IdToken>),
}

impl User {
    /// A user who has been authenticated.
    pub fn new(info: UserInfo) -> Self {
        Self { info: Arc::new(info), token: None, grant: None }
    }

    /// Its name and groups.
    pub fn info(&self) -> &UserInfo {
        &self.info
    }
}

impl PartialEq for User {
    fn eq(&self, other: &Self) -> bool {
        self.info.name == other.info.name
    }
}

impl Eq for User {}

impl Hash for User {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.info.name.hash(state);
    }
}

/// The access that was authorized for the current request.
#[derive(Debug)]
pub(super) enum Grant {
    Resource { verb: String, group: String, resource: String, subresource: String, namespace: String, name: String },
    Path { verb: String, path: String },
}

impl Grant {
    pub(super) fn of(access: &Access<'_>) -> Self {
        match *access {
            // The older way to bind a Pod.
            Access::Resource(access @ ResourceAccess { group: "", resource: "bindings", subresource: "", .. }) => {
                Self::of(&Access::Resource(ResourceAccess { resource: "pods", subresource: "binding", ..access }))
            }
            Access::Path { verb, path } => Self::Path { verb: verb.into(), path: path.into() },
            Access::Resource(ResourceAccess { verb, group, resource, subresource, namespace, name }) => {
                Self::Resource {
                    verb: verb.into(),
                    // Both groups serve the same Events.
                    group: if (group, resource) == ("events.k8s.io", "events") { "" } else { group }.into(),
                    resource: resource.into(),
                    subresource: subresource.into(),
                    namespace: namespace.into(),
                    name: name.into(),
                }
            }
        }
    }

    /// If serving the request includes this operation: the only name that it may touch, or `""` for any.
    pub(super) fn covers(&self, operation: Verb, target: &Target) -> Option<&str> {
        let Self::Resource { verb, group, resource, subresource, namespace, name } = self else { return None };
        let kind = target.kind;
        let in_scope = namespace.is_empty()
            || *namespace == target.namespace
            || kind == Resource::Namespace && namespace == name && operation != Verb::Create;
        let is_named = name.is_empty() || *name == target.name || matches!(operation, Verb::List | Verb::Watch);
        let is_step = match (&**verb, &**subresource) {
            ("list" | "watch", "") => operation.is_read(),
            ("create", "") => operation == Verb::Create,
            ("deletecollection", "") => matches!(operation, Verb::List | Verb::Get | Verb::Delete),
            _ if operation == Verb::Get => true,
            ("delete", "") | ("create", "eviction") => operation == Verb::Delete,
            ("update" | "patch", "status") => operation == Verb::UpdateStatus,
            ("update" | "patch", "" | "scale" | "resize" | "ephemeralcontainers" | "approval") => {
                operation == Verb::Update
            }
            ("update", "finalize") | ("create", "binding") => matches!(operation, Verb::Update | Verb::UpdateStatus),
            _ => false,
        };
        let in_group = group == kind.group() || (kind == Resource::Event && group == "events.k8s.io");
        (in_group && resource == kind.plural() && in_scope && is_named && is_step).then_some(name)
    }
}
