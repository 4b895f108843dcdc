//! Refuses certificates that the CA signed but the cluster no longer accepts.

use std::time::Duration;

use sha2::{Digest as _, Sha256};
use trellis_apiserver::keys::KeyState;
use trellis_apiserver::names;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_proto::identity::Identity;
use trellis_proto::pki::{self, UserSubject};
use trellis_proto::server::{Connection, PeerInfo};
use trellis_store::Store;

use super::administrators::Holder;

/// While system keys change, the certificate of an administrator's or user's open connection is checked this often.
const CHECK_PERIOD: Duration = Duration::from_millis(500);

/// Refuses a revoked administrator or user, and a member that a recovery or restore locked out. Call it for every request.
///
/// # Errors
/// [`ApiError::Unauthenticated`], [`ApiError::Forbidden`], and [`ApiError::Unavailable`] if the refusal cannot be
/// confirmed.
pub(crate) async fn refuse_revoked(ops: &Ops, peer: &PeerInfo) -> Result<(), ApiError> {
    if refusal(ops.store(), peer).is_none() {
        return Ok(());
    }
    // Another member may have issued the certificate a moment ago.
    ops.backend().read_barrier().await?;
    refusal(ops.store(), peer).map_or(Ok(()), Err)
}

fn user_refusal(store: &Store, peer: &PeerInfo) -> Option<ApiError> {
    let certificate = peer.certificate.as_deref()?;
    let name = UserSubject::from_der(certificate)?.name;
    let record = store.sys_get(&names::revoked_user(&name))?;
    let fingerprint = pki::hex(&Sha256::digest(certificate));
    let is_own = |digest: &str| digest == fingerprint || Some(digest) == peer.key.as_deref();
    let accepted = String::from_utf8_lossy(&record.value).lines().any(is_own);
    (!accepted).then(|| {
        ApiError::Unauthenticated(format!(
            "this certificate of user {name:?} was revoked; ask an administrator for a new one"
        ))
    })
}

fn refusal(store: &Store, peer: &PeerInfo) -> Option<ApiError> {
    let Some(identity) = &peer.identity else { return user_refusal(store, peer) };
    match identity {
        Identity::Admin(name) => {
            let holder = Holder { name, key: peer.key.as_deref().unwrap_or_default() };
            holder.is_revoked(store).then(|| holder.revoked_error())
        }
        Identity::Member(name) => store.sys_get(&names::locked_out(name)).map(|_| ApiError::Forbidden {
            what: format!("acting as member {name:?}"),
            why: format!("the cluster was recovered or restored without it; `trellis cluster add {name}` readmits it"),
        }),
        Identity::Agent(_) | Identity::Netd(_) => None,
    }
}

/// Ends when a key that verified tokens is retired.
fn token_key_retired(store: Store) -> impl Future<Output = ()> {
    let retirements = |store: &Store| KeyState::read(store).map_or(0, |state| state.token_key_retirements);
    let (mut changes, before) = (store.watch_key_state(), retirements(&store));
    async move { while changes.changed().await.is_ok() && retirements(&store) == before {} }
}

/// Closes an administrator's or user's connection when its certificate is revoked, which ends its watches and exec sessions.
/// A connection without a certificate is closed when its tokens may have lost their key.
pub fn close_on_revocation(ops: &Ops, connection: &mut Connection) {
    let peer = tonic::transport::server::Connected::connect_info(connection);
    if peer.certificate.is_none() {
        return connection.close_when(token_key_retired(ops.store().clone()));
    }
    if !matches!(peer.identity, None | Some(Identity::Admin(_))) {
        return;
    }
    let store = ops.store().clone();
    let mut changes = store.watch_system();
    // A connection that is refused from the start stays open, so that its requests are told why.
    let mut accepted = refusal(&store, &peer).is_none();
    connection.close_when(async move {
        while changes.changed().await.is_ok() {
            trellis_proto::thread::tick(CHECK_PERIOD).await;
            match refusal(&store, &peer) {
                None => accepted = true,
                Some(_) if accepted => break,
                Some(_) => {}
            }
        }
        tracing::warn!(address = peer.address, "closed a connection whose certificate was revoked");
    });
}
