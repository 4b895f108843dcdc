//! Who is calling, and what they may do.
//!
//! A transport calls `Ops::authenticate` and `Ops::authorize` for each request. The operations check again, so a
//! transport that forgets to authorize grants nothing.
//!
//! | Caller | Rights |
//! |---|---|
//! | Administrator, member, this process | Everything |
//! | Node agent, netd | The fixed table in [`rules`], applied to each object by `api/ops` |
//! | User, ServiceAccount, impersonated identity | What RBAC grants |

mod authn;
mod authz;
mod claims;
mod component_roles;
pub mod default_roles;
mod escalation;
mod key_ring;
mod methods;
pub(crate) mod node_restriction;
pub mod oidc;
pub(crate) mod pod_volumes;
mod policy;
pub mod references;
mod refusals;
pub mod rules;
pub mod secret_token;
mod signers;
pub mod token;
mod user;

use std::fmt;
use std::sync::Arc;

pub use authz::access_to;
pub use policy::Policy;
pub use rules::{Rule, Verb};
pub use trellis_model::rbac::{Access, ResourceAccess};
use trellis_proto::identity::Identity;
use trellis_store::{Derived, Store};
use user::{Grant, MASTERS, NODES};
pub use user::{User, UserInfo};

use crate::backend::Backend;
use crate::seal::Sealer;

/// Verifies credentials, issues tokens and decides on access, from this member's replica.
pub struct Auth {
    backend: Arc<dyn Backend>,
    sealer: Sealer,
    policy: Derived<Policy>,
    key_ring: key_ring::KeyRingCache,
    oidc_verifier: oidc::VerifierCache,
    refusal_log: refusals::RefusalLog,
}

impl Auth {
    pub(crate) fn new(backend: Arc<dyn Backend>, sealer: Sealer) -> Self {
        let policy = Policy::of(backend.store().clone());
        let (key_ring, oidc_verifier, refusal_log) = Default::default();
        Self { backend, sealer, policy, key_ring, oidc_verifier, refusal_log }
    }

    fn store(&self) -> &Store {
        self.backend.store()
    }

    /// The Roles and bindings in the local replica.
    fn policy(&self) -> Arc<Policy> {
        self.policy.get()
    }
}

/// On whose behalf something is done.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Caller {
    /// The holder of a verified certificate.
    Peer(Identity),
    /// A part of this process, for the log.
    System(&'static str),
    /// A user or ServiceAccount.
    User(User),
}

impl Caller {
    /// May it do everything that the API offers?
    pub fn is_trusted(&self) -> bool {
        match self {
            Self::User(user) => user.info().is_in(MASTERS),
            _ => matches!(self, Self::System(_) | Self::Peer(Identity::Admin(_) | Identity::Member(_))),
        }
    }

    /// Whether it is trusted, or was authorized for the current call of an administrative gRPC method.
    pub fn may_administer(&self) -> bool {
        let grant = if let Self::User(user) = self { user.grant.as_deref() } else { None };
        self.is_trusted()
            || matches!(grant, Some(Grant::Path { verb, path }) if verb == "post" && methods::names_service(path))
    }

    /// Its name in reviews and refusals. Bindings to the name of a certificate's role have no effect.
    pub fn user_name(&self) -> String {
        match self {
            Self::User(user) => user.info().name.clone(),
            Self::Peer(Identity::Agent(node)) => format!("system:node:{node}"),
            Self::Peer(identity) => format!("trellis:{identity}"),
            Self::System(_) => self.to_string(),
        }
    }

    /// Its name and groups.
    pub fn user_info(&self) -> UserInfo {
        let role = match self {
            Self::User(user) => return user.info().clone(),
            Self::Peer(identity) => Some(identity.organization()),
            Self::System(_) => None,
        };
        let nodes = matches!(self, Self::Peer(Identity::Agent(_))).then_some(NODES);
        let groups = role.into_iter().chain(nodes).chain(self.is_trusted().then_some(MASTERS));
        UserInfo::authenticated(self.user_name(), groups.map(str::to_owned).collect())
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(identity) => write!(f, "{identity}"),
            Self::System(part) => write!(f, "system:{part}"),
            Self::User(user) => write!(f, "user:{:?}", user.info().name),
        }
    }
}
