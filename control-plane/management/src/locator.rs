//! Finds out which member is at an address.

use std::sync::Arc;
use std::time::Duration;

use trellis_proto::client::peer_channel;
use trellis_proto::patience::stretched;
use trellis_proto::peer::locator_client::LocatorClient;
use trellis_proto::peer::{LocateReply, LocateRequest};
use trellis_proto::tls::{ClientTls, Credentials, TlsError};

/// Three round trips to a distant member: for TCP, TLS and the call.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LocateError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Call(#[from] tonic::Status),
    #[error("no answer")]
    Timeout,
}

/// Asks whichever member is at `peer_address`.
pub async fn locate(
    credentials: &Arc<Credentials>,
    peer_address: &str,
    request: LocateRequest,
) -> Result<LocateReply, LocateError> {
    let tls = ClientTls::to_member(credentials)?;
    let mut client = LocatorClient::new(peer_channel(&format!("https://{peer_address}"), &tls)?);
    let reply = tokio::time::timeout(stretched(LOCATE_TIMEOUT), client.locate(request)).await;
    Ok(reply.map_err(|_| LocateError::Timeout)??.into_inner())
}
