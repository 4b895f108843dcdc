//! Reads NetworkPolicies from the cluster and from manifests.

use std::collections::BTreeSet;

use serde_json::Value;
use tonic::{Code, Status};
pub use trellis_diagnose::net::policies::*;
use trellis_model::k8s_openapi::api::networking::v1::NetworkPolicy;
use trellis_model::{policy::Peer, resource::Strategy};

use crate::error::CliError;
use crate::object::typed;
use crate::session::{Query, Session, identity};

/// The policies and Namespaces that the user may read.
#[derive(Default)]
pub(crate) struct Visible {
    pub(super) policies: Policies,
    /// These are all policies and Namespaces.
    pub(super) is_complete: bool,
    /// Otherwise, the namespaces whose policies were read.
    read: BTreeSet<String>,
    /// Those of them whose labels are hidden.
    unlabelled: BTreeSet<String>,
}

impl Visible {
    /// Everything, or else nothing until [`Visible::require`].
    pub(super) async fn of_cluster(session: &Session) -> Result<Self, CliError> {
        let everywhere = Query::default();
        let listed = tokio::try_join!(session.list_typed(&everywhere), session.list_typed(&everywhere));
        let Some((policies, namespaces)) = if_readable(listed)? else { return Ok(Self::default()) };
        let mut all = Self { is_complete: true, ..Self::default() };
        namespaces.iter().for_each(|namespace| all.policies.add_namespace(namespace));
        all.add(policies).map(|()| all)
    }

    fn add(&mut self, policies: Vec<NetworkPolicy>) -> Result<(), CliError> {
        for mut policy in policies {
            Strategy::set_defaults(&mut policy);
            self.policies.add_policy(&policy).map_err(CliError::local)?;
        }
        Ok(())
    }

    /// Reads what decides the connections of a namespace's Pods. Fails as forbidden if a part of that is hidden.
    pub(super) async fn require(&mut self, session: &Session, namespace: &str) -> Result<(), CliError> {
        if !self.is_complete && !self.read.contains(namespace) {
            self.policies.namespace(namespace);
            match if_readable(session.get_typed("", namespace).await)? {
                Some(object) => self.policies.add_namespace(&object),
                None => drop(self.unlabelled.insert(namespace.to_owned())),
            }
            self.add(session.list_typed(&Query::in_namespace(namespace)).await?)?;
            self.read.insert(namespace.to_owned());
        }
        self.unlabelled.first().map_or(Ok(()), |hidden| refuse_if_labels_matter(&self.policies, hidden))
    }
}

/// For a Namespace that the user may not read. Only the label with its name is known.
pub(super) fn refuse_if_labels_matter(policies: &Policies, namespace: &str) -> Result<(), CliError> {
    let rules = policies.list.iter().flat_map(|policy| policy.ingress.iter().chain(&policy.egress).flatten());
    for peer in rules.flat_map(|rule| &rule.peers) {
        if let Peer::Pods { namespaces: Some(selector), .. } = peer
            && selector.requirements.iter().any(|label| label.key != "kubernetes.io/metadata.name")
        {
            let why = format!("a policy selects Namespaces by {selector}, and you may not read Namespace {namespace}");
            return Err(Status::permission_denied(why).into());
        }
    }
    Ok(())
}

pub(super) fn if_readable<T>(result: Result<T, CliError>) -> Result<Option<T>, CliError> {
    match result {
        Err(CliError::Server(status)) if matches!(status.code(), Code::PermissionDenied | Code::NotFound) => Ok(None),
        other => other.map(Some),
    }
}

/// A policy as the API would store it.
pub(crate) fn with_defaults(object: &Value) -> Result<NetworkPolicy, CliError> {
    let mut policy: NetworkPolicy = typed(object)?;
    Strategy::set_defaults(&mut policy);
    Ok(policy)
}

/// One warning for each field for which the API would reject a policy.
pub(crate) fn validation_warnings(object: &Value) -> Result<Vec<String>, CliError> {
    let (namespace, name) = identity(object);
    let mut errors = Vec::new();
    Strategy::validate(&with_defaults(object)?, &mut errors);
    Ok(errors.iter().map(|error| format!("the API would reject NetworkPolicy {namespace}/{name}: {error}")).collect())
}
