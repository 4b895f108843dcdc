//! Authentication and authorization of REST requests.

use http::request::Parts;
use trellis_proto::server::{Login, PeerInfo};

use super::{Result, State};
use crate::api::cluster::refuse_replaced;
use crate::api::ops::ApiError;
use crate::auth::Caller;

pub(super) async fn authenticate(state: &State, head: &Parts) -> Result<Caller> {
    let peer = head.extensions.get::<PeerInfo>();
    refuse_replaced(&state.ops, peer).await?;
    let caller = peer.and_then(|peer| peer.identity.clone()).map(Caller::Peer);
    let caller = caller.ok_or_else(|| ApiError::Unauthenticated("Unauthorized".into()))?;
    if let Some(login) = head.extensions.get::<Login>() {
        login.confirm();
    }
    Ok(caller)
}
