//! What node agents and netds ask for.

use bytes::Bytes;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::cluster_config::{ClusterConfig, Registration, to_json};
use trellis_apiserver::keys::{self, KeyState, Kind, Step};
use trellis_apiserver::names;
use trellis_apiserver::ops::ApiError;
use trellis_apiserver::ops::encode::key_of;
use trellis_model::Resource;
use trellis_proto::api::{NodeKeys, SyncKeysRequest};
use trellis_proto::identity::Identity;
use trellis_proto::pki;
use trellis_proto::rotation::SYNC_WAIT;
use trellis_proto::server::PeerInfo;
use trellis_store::{Op, SysWhen};

use super::reports::{self, Report};
use super::{ClusterOps, commit, try_again};

/// The agent or netd that calls.
pub struct Daemon<'a> {
    identity: &'a Identity,
    /// The hash of its public key.
    key: &'a str,
    certificate: &'a [u8],
}

impl<'a> Daemon<'a> {
    /// `None` for any other caller.
    pub fn of(caller: &'a Caller, peer: Option<&'a PeerInfo>) -> Option<Self> {
        let presented = peer.and_then(|peer| peer.key.as_deref().zip(peer.certificate.as_deref()));
        match (caller, presented) {
            (Caller::Peer(identity @ (Identity::Agent(_) | Identity::Netd(_))), Some((key, certificate))) => {
                Some(Self { identity, key, certificate })
            }
            _ => None,
        }
    }
}

impl ClusterOps {
    /// A linearizable read, so that no daemon goes back a step. A machine that was removed or replaced gets nothing.
    async fn state_for(&self, daemon: &Daemon<'_>) -> Result<KeyState, ApiError> {
        self.ops.backend().read_barrier().await?;
        let (store, name) = (self.ops.store(), daemon.identity.name());
        let exists =
            Registration::read(store, name).is_some() || store.get(&key_of(Resource::Node, "", name)).is_some();
        if !exists || Registration::last(store, name).is_some_and(|registration| !registration.has(daemon.key)) {
            let why = format!("machine {name:?} was removed from the cluster, or replaced");
            return Err(ApiError::Forbidden { what: "getting the cluster's keys".into(), why });
        }
        KeyState::read(store)
    }

    pub async fn sync_keys(&self, daemon: &Daemon<'_>, request: &SyncKeysRequest) -> Result<NodeKeys, ApiError> {
        let store = self.ops.store();
        let mut changes = store.watch_key_state();
        let mut state = self.state_for(daemon).await?;
        if request.applied_generation.is_some() || !request.problem.is_empty() {
            reports::record(&self.ops, daemon.identity, request.applied_generation, &request.problem).await?;
        }
        if request.applied_generation == Some(state.generation) {
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(SYNC_WAIT) => {}
                () = self.stop.cancelled() => return Err(try_again("this member is stopping")),
            }
            state = self.state_for(daemon).await?;
        }
        let ca_bundle = state.ca_bundle(self.credentials.ca_pem());
        let mut reply = NodeKeys { generation: state.generation, ca_bundle, ..NodeKeys::default() };
        if matches!(daemon.identity, Identity::Netd(_)) {
            let (primary, others) = keys::gossip_keys(&self.ops, &self.gossip_key)?;
            let all = std::iter::once(primary).chain(others);
            reply.gossip_keys = all.map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        } else {
            reply.token_header = self.ops.auth().token_header()?.unwrap_or_default();
        }
        Ok(reply)
    }

    /// Signs a new key with the new CA, and registers it next to the caller's own, which its open connections still use.
    pub async fn reissue_certificate(&self, daemon: &Daemon<'_>, csr: &str) -> Result<String, ApiError> {
        let state = self.state_for(daemon).await?;
        if state.step_of(Kind::Ca) != Some(Step::Switch) {
            return Err(ApiError::Precondition("no CA rotation is reissuing certificates".into()));
        }
        let (store, ca) = (self.ops.store(), self.authority()?);
        if pki::is_issued_by(ca.certificate_pem(), daemon.certificate) {
            return Err(ApiError::Precondition("the certificate is from the new CA already".into()));
        }
        let bad = |error: pki::PkiError| ApiError::BadRequest(error.to_string());
        let new_key = pki::request_key(csr).map_err(bad)?;
        if new_key == daemon.key {
            return Err(ApiError::BadRequest("a certificate from the new CA needs a new key".into()));
        }
        let certificate = ca.sign(csr, daemon.identity, ClusterConfig::certificate_lifetime(store)).map_err(bad)?;

        let (report, when) = Report::read(store, daemon.identity);
        let mut report = report.unwrap_or_default();
        let superseded = std::mem::replace(&mut report.keys, vec![daemon.key.to_owned(), new_key]);
        let mut writes = vec![report.to_op(daemon.identity, when)?];
        let name = daemon.identity.name();
        let mut records = [names::registration(name), names::departed(name)].into_iter();
        if let Some((stored, key)) = records.find_map(|key| Some((store.sys_get(&key)?, key))) {
            let mut registration: Registration = serde_json::from_slice(&stored.value).unwrap_or_default();
            if !registration.has(daemon.key) {
                return Err(try_again("the machine was replaced during the request"));
            }
            // An empty list accepts every key, and the machine's other daemon relies on that.
            if !registration.keys.is_empty() {
                registration.keys.retain(|key| !superseded.contains(key) && !report.keys.contains(key));
                registration.keys.extend(report.keys);
                let when = SysWhen::Revision(stored.revision);
                writes.push(Op::SysPut { key, when, value: to_json(&registration)? });
            }
        }
        if !commit(&self.ops, writes).await? {
            return Err(try_again("the machine's registration was changed concurrently"));
        }
        tracing::info!(daemon = %daemon.identity, "reissued a certificate with the new CA");
        Ok(certificate)
    }
}
