//! The node's heartbeats, on a thread of their own: while they arrive, the control plane takes this node for alive.
//! They also carry netd's report.

use std::path::Path;
use std::time::Duration;

use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use trellis_proto::api::{ReportNetworkRequest, UnroutedPeer};
use trellis_proto::client::Connection;
use trellis_proto::heartbeat::Heartbeat;
use trellis_proto::netd::ExchangeRequest;
use trellis_proto::netd::heartbeat_relay_client::HeartbeatRelayClient;
use trellis_proto::thread::{DEFAULT_STACK_BYTES, RuntimeThread};

/// How often netd's report is fetched.
const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// As `nice -n -10`: starting many Pods at once must not delay a heartbeat.
const NICENESS: i32 = -10;

/// Sends heartbeats for as long as the caller's runtime runs.
pub async fn start(conn: Connection, node: String, run_dir: &Path) -> anyhow::Result<Heartbeat> {
    let netd = Endpoint::from_shared(format!("unix://{}", run_dir.join("netd/attach.sock").display()))?;
    let thread = RuntimeThread::start("heartbeats", DEFAULT_STACK_BYTES).await?;
    let (heartbeat, sending) = Heartbeat::new(conn, node);
    let handle = heartbeat.clone();
    tokio::spawn(thread.run(async move {
        if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
            tracing::debug!(%error, "cannot raise the priority of the heartbeat thread");
        }
        let netd = HeartbeatRelayClient::new(netd.timeout(REPORT_PERIOD).connect_lazy());
        tokio::join!(sending, relay_reports(&heartbeat, netd));
    }));
    Ok(handle)
}

/// While this makes no calls, netd reports to the control plane by itself.
async fn relay_reports(heartbeat: &Heartbeat, mut netd: HeartbeatRelayClient<Channel>) {
    let mut status = heartbeat.status();
    loop {
        let renewal = status.borrow_and_update().renewal.clone();
        if let Some(renewal) = renewal.as_ref().filter(|renewal| renewal.at.elapsed() < renewal.ttl) {
            let request =
                ExchangeRequest { min_applied_revision: renewal.min_applied_revision, member: renewal.member.clone() };
            match fetch_report(&mut netd, request).await {
                Ok(report) => heartbeat.report(report),
                Err(status) => tracing::debug!(error = status.message(), "cannot get netd's report"),
            }
        }
        // netd follows a change of member at once.
        let member = renewal.map(|renewal| renewal.member);
        let moved = status.wait_for(|status| status.renewal.as_ref().map(|renewal| &renewal.member) != member.as_ref());
        drop(tokio::time::timeout(REPORT_PERIOD, moved).await);
    }
}

async fn fetch_report(
    netd: &mut HeartbeatRelayClient<Channel>,
    request: ExchangeRequest,
) -> Result<ReportNetworkRequest, Status> {
    let report = netd.exchange(request).await?.into_inner();
    let unrouted_peers = report.unrouted_peers.into_iter().map(|(node, address)| UnroutedPeer { node, address });
    Ok(ReportNetworkRequest {
        node: String::new(),
        applied_revision: report.applied_revision,
        network: report.network,
        unrouted_peers: unrouted_peers.collect(),
    })
}
