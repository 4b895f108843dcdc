//! Refuses certificates that the CA signed but the cluster no longer accepts.

use std::time::Duration;

use trellis_proto::identity::Identity;
use trellis_proto::server::{Connection, PeerInfo};

use super::administrators::Holder;
use crate::api::names;
use crate::api::ops::{ApiError, Ops};
use crate::store::Store;

/// How often the certificate of an administrator's open connection is checked.
const CHECK_PERIOD: Duration = Duration::from_millis(500);

/// Refuses a revoked administrator, and a member that a recovery or restore locked out. Call it for every request.
///
/// # Errors
/// [`ApiError::Unauthenticated`], [`ApiError::Forbidden`], and [`ApiError::Unavailable`] if the refusal cannot be
/// confirmed.
pub async fn refuse_revoked(ops: &Ops, peer: &PeerInfo) -> Result<(), ApiError> {
    if refusal(ops.store(), peer).is_none() {
        return Ok(());
    }
    // Another member may have issued the certificate a moment ago.
    ops.backend().read_barrier().await?;
    refusal(ops.store(), peer).map_or(Ok(()), Err)
}

fn refusal(store: &Store, peer: &PeerInfo) -> Option<ApiError> {
    match peer.identity.as_ref()? {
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

/// Closes an administrator's connection when its certificate is revoked, which ends its watches and exec sessions.
pub fn close_on_revocation(ops: &Ops, connection: &mut Connection) {
    let peer = tonic::transport::server::Connected::connect_info(connection);
    if !matches!(peer.identity, Some(Identity::Admin(_))) {
        return;
    }
    let store = ops.store().clone();
    // A connection that is refused from the start stays open, so that its requests are told why.
    let mut accepted = refusal(&store, &peer).is_none();
    connection.close_when(async move {
        loop {
            tokio::time::sleep(CHECK_PERIOD).await;
            match refusal(&store, &peer) {
                None => accepted = true,
                Some(_) if accepted => break,
                Some(_) => {}
            }
        }
        tracing::warn!(address = peer.address, "closed a connection whose certificate was revoked");
    });
}
