//! Authorization: RBAC for users and ServiceAccounts, and the fixed [`rules`] for the certificates of nodes.

use std::sync::Arc;

use trellis_model::Resource;
use trellis_model::k8s_openapi::api::rbac::v1::PolicyRule;
use trellis_model::rbac::{Access, ResourceAccess};
use trellis_proto::identity::Identity;

use super::user::{Grant, MASTERS, Token, User};
use super::{Auth, Caller, Rule, Verb, default_roles, rules};
use crate::error::ApiError;
use crate::target::Target;

/// The access that `verb` on `target` or one of its subresources needs.
pub fn access_to<'a>(verb: &'a str, target: &'a Target, subresource: &'a str) -> Access<'a> {
    let kind = target.kind;
    // The name of a new object does not count, and a list returns objects of any name.
    let unnamed = subresource.is_empty() && matches!(verb, "create" | "list" | "deletecollection");
    let name = if unnamed { "" } else { &target.name };
    // A RoleBinding also applies to the Namespace that it is in.
    let namespace = if kind == Resource::Namespace { name } else { &target.namespace };
    Access::Resource(ResourceAccess {
        verb,
        group: kind.group(),
        resource: kind.plural(),
        subresource,
        namespace,
        name,
    })
}

/// Logs a refusal and returns it in Kubernetes' words.
fn refuse(auth: &Auth, caller: &Caller, access: &Access<'_>) -> ApiError {
    tracing::warn!(%caller, %access, "refused");
    auth.refusal_log.record(caller, access);
    let what = match *access {
        Access::Path { .. } => "the request".to_owned(),
        Access::Resource(ResourceAccess { group, resource, name, .. }) => {
            let plural = if group.is_empty() { resource.to_owned() } else { format!("{resource}.{group}") };
            let plural = plural.escape_debug();
            if name.is_empty() { plural.to_string() } else { format!("{plural} {name:?}") }
        }
    };
    ApiError::Forbidden { what, why: format!("User {:?} cannot {access}", caller.user_name()) }
}

/// The RBAC verbs and subresource that an operation stands for.
fn spelled(verb: Verb) -> (&'static [&'static str], &'static str) {
    match verb {
        Verb::Get => (&["get"], ""),
        Verb::List => (&["list"], ""),
        Verb::Watch => (&["watch"], ""),
        Verb::Create => (&["create"], ""),
        Verb::Update => (&["update", "patch"], ""),
        Verb::UpdateStatus => (&["update", "patch"], "status"),
        Verb::Delete => (&["delete"], ""),
    }
}

/// The rights of an agent or netd as RBAC rules. The operations narrow them to the objects of its node.
fn node_rules(caller: &Caller) -> Vec<PolicyRule> {
    let mut all = [default_roles::basic_user(), default_roles::discovery()].concat();
    for kind in Resource::ALL {
        for verb in Verb::ALL.into_iter().filter(|verb| rules::resources(caller, *verb, kind).is_some()) {
            let (verbs, subresource) = spelled(verb);
            let resource = [kind.plural(), subresource].join("/");
            all.push(default_roles::rule(verbs, kind.group(), &[resource.trim_end_matches('/')]));
        }
    }
    if matches!(caller, Caller::Peer(Identity::Agent(_))) {
        all.push(default_roles::rule(&["create"], "", &["serviceaccounts/token"]));
        // For the tokens that scrapers send to its port.
        all.extend(default_roles::auth_delegator());
    }
    all
}

impl Caller {
    /// The same caller, whose current request has been authorized for `access`.
    pub(crate) fn granted(&self, access: &Access<'_>) -> Self {
        match self {
            Self::User(user) => Self::User(User { grant: Some(Arc::new(Grant::of(access))), ..user.clone() }),
            other => other.clone(),
        }
    }
}

impl Auth {
    /// Why the access is allowed, or the refusal.
    pub(crate) async fn require(&self, caller: &Caller, access: &Access<'_>) -> Result<String, ApiError> {
        if let Caller::User(User { token: Some(token), .. }) = caller {
            match token {
                Token::ServiceAccount(claims) => self.check_claims(claims).await?,
                Token::Oidc(token) => token.check(self.store())?,
            }
        }
        self.try_decide(caller, access).await?.ok_or_else(|| refuse(self, caller, access))
    }

    /// Why the access is allowed; `None` if it is not, or if this member cannot tell.
    pub async fn decide(&self, caller: &Caller, access: &Access<'_>) -> Option<String> {
        self.try_decide(caller, access).await.ok()?
    }

    /// A member without quorum fails instead of denying, so that the client tries another.
    pub(crate) async fn try_decide(&self, caller: &Caller, access: &Access<'_>) -> Result<Option<String>, ApiError> {
        let reason = self.decide_locally(caller, access);
        // The binding may be newer than this replica.
        if reason.is_none() && matches!(caller, Caller::User(_)) {
            self.backend.read_barrier().await?;
            return Ok(self.decide_locally(caller, access));
        }
        Ok(reason)
    }

    pub(crate) fn decide_locally(&self, caller: &Caller, access: &Access<'_>) -> Option<String> {
        match caller {
            _ if caller.is_trusted() => Some(String::new()),
            Caller::User(user) => self.policy().allowing(user.info(), access).map(super::policy::Binding::reason),
            _ => node_rules(caller)
                .iter()
                .any(|rule| access.is_allowed_by(rule))
                .then(|| "allowed by the certificate's role, for the objects of its own node".to_owned()),
        }
    }

    /// Every rule that applies to the caller in `namespace`.
    pub(crate) fn rules_of(&self, caller: &Caller, namespace: &str) -> Vec<PolicyRule> {
        match caller {
            Caller::User(user) if !user.info().is_in(MASTERS) => {
                self.policy().rules(user.info(), namespace).map(|(_, rule)| rule.clone()).collect()
            }
            _ if caller.is_trusted() => default_roles::cluster_admin(),
            _ => node_rules(caller),
        }
    }

    /// The rule for one operation of a user: part of the request that was authorized, or allowed by RBAC itself.
    pub(crate) fn user_rule(
        &self,
        caller: &Caller,
        user: &User,
        verb: Verb,
        target: &Target,
    ) -> Result<Rule, ApiError> {
        let name = match user.grant.as_ref().and_then(|grant| grant.covers(verb, target)) {
            Some(name) => name,
            None => {
                let (verbs, subresource) = spelled(verb);
                let mut access = access_to(verbs[0], target, subresource);
                // An apply or update that creates its object names it in the request, so rules for that name count.
                if let (Verb::Create, Access::Resource(create)) = (verb, &mut access)
                    && user.grant.as_ref().is_some_and(|grant| grant.covers(Verb::Update, target).is_some())
                {
                    create.name = &target.name;
                }
                self.decide_locally(caller, &access).ok_or_else(|| refuse(self, caller, &access))?;
                if verb == Verb::Watch { &target.name } else { "" }
            }
        };
        let selects = matches!(verb, Verb::List | Verb::Watch) && !name.is_empty();
        Ok(if selects { Rule::Named(name.to_owned()) } else { Rule::Any })
    }
}
