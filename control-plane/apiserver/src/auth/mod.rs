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
pub(crate) mod key_ring;
mod methods;
pub(crate) mod node_restriction;
pub mod oidc;
pub(crate) mod pod_volumes;
mod policy;
pub mod references;
pub(crate) mod refusals;
pub mod rules;
pub mod secret_token;
mod signers;
pub mod token;
mod user;

use std::fmt;

pub use authz::access_to;
pub use policy::Policy;
pub use rules::{Rule, Verb};
pub use trellis_model::rbac::{Access, ResourceAccess};
use trellis_proto::identity::Identity;
use user::{Grant, MASTERS, NODES};
pub use user::{User, UserInfo};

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
