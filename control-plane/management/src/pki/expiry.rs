//! Renews the expired certificates of nodes, and reports when the control plane's expire.

use futures::future::join_all;
use trellis_apiserver::admission::stored;
use trellis_apiserver::cluster_config::{ClusterConfig, Registration};
use trellis_apiserver::names;
use trellis_apiserver::ops::ApiError;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::api;
use trellis_proto::peer::LocateRequest;
use trellis_proto::renewal::{KeyHolder, Validity};
use trellis_store::Store;
use trellis_store::raft::Member;

use crate::ClusterOps;
use crate::locator::locate;

/// Why the holder of a node's key no longer belongs to the cluster.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Departure {
    #[error("was deleted")]
    Deleted,
    #[error("was replaced by another machine")]
    Replaced,
}

fn departure(store: &Store, holder: &KeyHolder) -> Result<Option<Departure>, ApiError> {
    let name = holder.identity.name();
    let has_other_keys = Registration::last(store, name).is_some_and(|last| !last.has(&holder.key));
    if has_other_keys || store.sys_get(&names::replaceable(name)).is_some() {
        return Ok(Some(Departure::Replaced));
    }
    // Deleting the Node removes the registration.
    if Registration::read(store, name).is_some() {
        return Ok(None);
    }
    // An agent with a valid certificate registers its Node again. A Node that was created later is not its own.
    let created = stored::<Node>(store, "", name)?.and_then(|node| node.metadata.creation_timestamp);
    let is_own = created.is_some_and(|created| created.0.as_second() <= holder.validity.not_after);
    Ok((!is_own).then_some(Departure::Deleted))
}

fn refusal(why: impl ToString) -> ApiError {
    ApiError::Forbidden { what: "renewing an expired certificate".into(), why: why.to_string() }
}

fn described(member: &str, validity: Validity) -> api::CertificateValidity {
    api::CertificateValidity {
        member: member.to_owned(),
        not_before_unix_seconds: validity.not_before,
        not_after_unix_seconds: validity.not_after,
    }
}

impl ClusterOps {
    pub fn trusted_cas(&self) -> String {
        self.credentials.ca_pem().to_owned()
    }

    pub async fn sign_expired(&self, request: &api::RenewExpiredRequest) -> Result<String, ApiError> {
        let holder = KeyHolder::verify(request, &self.trusted_cas()).map_err(refusal)?;
        self.ops.backend().read_barrier().await?;
        if let Some(departure) = departure(self.ops.store(), &holder)? {
            let name = holder.identity.name();
            return Err(refusal(format!(
                "node {name:?} {departure}, so this machine is no longer part of the cluster"
            )));
        }
        let lifetime = ClusterConfig::certificate_lifetime(self.ops.store());
        let ca = super::authority_for(&self.ops, &self.credentials, &request.certificate)?;
        let certificate = ca.sign(&request.csr, &holder.identity, lifetime).map_err(refusal)?;
        tracing::info!(identity = %holder.identity, "renewed an expired certificate");
        Ok(certificate)
    }

    pub async fn list_validity(&self) -> api::ListValidityReply {
        let authorities = Validity::of_pem(&self.trusted_cas()).into_iter().map(|ca| described("", ca)).collect();
        let members = self.consensus.members().into_iter().map(|status| self.validity_of(status.member));
        let members = join_all(members).await.into_iter().flatten().collect();
        api::ListValidityReply { authorities, members }
    }

    async fn validity_of(&self, member: Member) -> Option<api::CertificateValidity> {
        let validity = if member.id == self.consensus.id() {
            Validity::of_der(&self.credentials.certificate_der())
        } else {
            let reply = locate(&self.credentials, &member.peer_address, LocateRequest::default()).await.ok()?;
            Validity::of_der(&reply.certificate).filter(|_| reply.id == member.id)
        };
        Some(described(&member.name, validity?))
    }
}
