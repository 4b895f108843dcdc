//! Asks a running netd about the other nodes, and the paths to their Pods. Needs root.

use std::path::Path;
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};
use trellis_proto::api::{TestPathsRequest, paths_client::PathsClient};
use trellis_proto::netd::{MemberState, WatchRequest, membership_client::MembershipClient};
use trellis_proto::patience::stretched;
use trellis_proto::ports::PATH_PROBES;

use super::facts::{Grade, Line};
use crate::output::escaped;

const TIMEOUT: Duration = Duration::from_secs(8);
const MAX_PEERS: usize = 16;

pub(super) async fn ask<T>(socket: &Path, call: impl AsyncFnOnce(Channel) -> Option<T>) -> Option<T> {
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).ok()?;
    tokio::time::timeout(stretched(TIMEOUT), async { call(endpoint.connect().await.ok()?).await }).await.ok()?
}

/// Up to 16 nodes, members first. Dead ones count, because a firewall can make a node seem dead.
pub async fn list(run_dir: &Path, own: Option<&str>) -> Vec<MemberState> {
    let call = async |netd| {
        let mut views = MembershipClient::new(netd).watch(WatchRequest {}).await.ok()?.into_inner();
        views.message().await.ok()?
    };
    let mut peers = ask(&run_dir.join("netd-public/membership.sock"), call).await.unwrap_or_default().members;
    peers.sort_by_key(|peer| peer.api_addresses.is_empty());
    peers.into_iter().filter(|peer| Some(peer.node.as_str()) != own).take(MAX_PEERS).collect()
}

/// Has netd send probes. That takes three seconds if some are lost.
pub async fn check_paths(run_dir: &Path) -> Line {
    let call = async |netd| PathsClient::new(netd).test(TestPathsRequest::default()).await.ok();
    let reply = ask(&run_dir.join("netd/attach.sock"), call).await.map(tonic::Response::into_inner).unwrap_or_default();
    match reply.peers.iter().min_by_key(|path| (path.largest_packet, path.masqueraded)) {
        None => Line::new(Grade::Warn, "the paths to other nodes were not tested: netd can probe none of them"),
        Some(worst) if worst.largest_packet == reply.mtu && worst.masqueraded => {
            Line::new(Grade::Ok, format!("probes reach the Pods of other nodes ({} tested)", reply.peers.len()))
        }
        Some(worst) => {
            let (node, causes) = (&worst.node, String::from_iter(worst.obstacles.iter().flat_map(|text| [text, "; "])));
            let text = format!(
                "probes to the Pods on {node} ({PATH_PROBES}/udp) are lost; {causes}see `trellis why node/{node}`"
            );
            Line::new(Grade::Fail, escaped(&text))
        }
    }
}
