//! Has a Pod's node agent send a real packet from the Pod.

use std::net::IpAddr;
use std::time::Duration;

use trellis_model::policy::{PodView, Protocol};
use trellis_proto::api::probes_client::ProbesClient;
use trellis_proto::api::{ProbeOutcome, ProbeRequest};

use crate::error::CliError;
use crate::session::Session;

/// The time that the call gets in addition to the probe's own.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) async fn send(
    session: &Session,
    from: &PodView,
    address: IpAddr,
    (protocol, port): (Protocol, u16),
    timeout: Duration,
) -> Result<ProbeOutcome, CliError> {
    if protocol == Protocol::Sctp {
        return Err(CliError::Usage("only TCP and UDP can be probed".into()));
    }
    let request = ProbeRequest {
        namespace: from.namespace.clone(),
        pod: from.name.clone(),
        address: address.to_string(),
        port: port.into(),
        udp: protocol == Protocol::Udp,
        timeout_millis: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
    };
    let send = |chan| async { ProbesClient::new(chan).probe(request.clone()).await };
    let reply = session.conn()?.call_within(timeout.saturating_add(CALL_TIMEOUT), send).await;
    Ok(reply?.into_inner().outcome())
}
