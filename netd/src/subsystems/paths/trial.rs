//! Probes on demand, for `trellis why`. It has its own socket, and changes no verdict.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};
use trellis_proto::api::paths_server::Paths;
use trellis_proto::api::{PathResult, TestPathsReply, TestPathsRequest};

use super::echo::{EchoSocket, Path, SMALL};
use super::prober::{MAX_TRIALS, Prober};
use crate::subsystems::host::obstacles;

const MAX_PEERS: usize = 16;
const ROUNDS: u32 = 14;
const ROUND: Duration = Duration::from_millis(200);
/// By how much a path is commonly narrower than the MTU.
const OVERHEADS: [u32; 9] = [0, 8, 20, 50, 80, 100, 140, 220, 500];

#[tonic::async_trait]
impl Paths for Prober {
    async fn test(&self, request: Request<TestPathsRequest>) -> Result<Response<TestPathsReply>, Status> {
        let busy = |_| Status::resource_exhausted(format!("{MAX_TRIALS} path tests are running already"));
        let _permit = self.trials.try_acquire().map_err(busy)?;
        let (wanted, plan) = (request.into_inner().peer, self.channels.plan.borrow().clone());
        let local = plan.local.ok_or_else(|| Status::failed_precondition("this node cannot probe"))?;
        let (own, verdict) = (local.cidr.network(), self.channels.verdict.borrow().clone().unwrap_or_default());
        let mut peers = Vec::from_iter(plan.peers);
        peers.retain(|(_, peer)| peer.is_alive && (wanted.is_empty() || peer.name == wanted));
        // Starting after its own place spreads the tests of a large cluster.
        peers.sort_by_key(|(to, peer)| (!verdict.unreachable.contains(&peer.name), *to < own));
        peers.truncate(MAX_PEERS);
        let paths = peers.iter().flat_map(|(to, _)| [false, true].map(|masqueraded| Path { to: *to, masqueraded }));
        let mut largest = paths.chain([Path::plain(own)]).map(|path| (path, 0)).collect();
        measure(&EchoSocket::open(local, self.keys.clone())?, local.mtu, &mut largest).await;

        let explain = move || {
            let result = |node: String, to: Ipv4Addr, address| {
                let largest_packet = largest[&Path::plain(to)];
                let masqueraded = largest.get(&Path { to, masqueraded: true }) != Some(&0);
                let mut obstacles = Vec::new();
                // Only the other end knows whether its node ports get through.
                if largest_packet == 0 || !masqueraded || node == peers.first().map_or("", |(_, first)| &first.name) {
                    let to = if to == own { local.cidr.broadcast() } else { to };
                    obstacles =
                        obstacles::describe(own, to, address).unwrap_or_else(|error| vec![format!("cannot {error}")]);
                }
                PathResult { node, largest_packet, masqueraded, obstacles }
            };
            let results = peers.iter().map(|(to, peer)| result(peer.name.clone(), *to, Some(peer.address)));
            TestPathsReply { local: Some(result(String::new(), own, None)), peers: results.collect(), mtu: local.mtu }
        };
        tokio::task::spawn_blocking(explain)
            .await
            .map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

/// Finds the largest answered packet of each path. A probe's ID says how large it was.
async fn measure(socket: &EchoSocket, mtu: u32, largest: &mut BTreeMap<Path, u32>) {
    let first_id = rand::random::<u64>() >> 1;
    let goal = |path: &Path| if path.masqueraded { SMALL } else { mtu };
    for _ in 0..ROUNDS {
        for (path, known) in largest.iter() {
            let mut sizes = vec![SMALL, mtu];
            if *known > 0 {
                // A LAN with jumbo frames may have a switch without them.
                sizes = OVERHEADS
                    .iter()
                    .flat_map(|less| [mtu, mtu.min(1500)].map(|from| from.saturating_sub(*less)))
                    .collect();
            }
            sizes.dedup();
            sizes.retain(|size| size > known && *size <= goal(path));
            sizes.into_iter().for_each(|size| socket.request(*path, first_id + u64::from(size), size));
        }
        let deadline = Instant::now() + ROUND;
        while let Ok(echo) = timeout_at(deadline, socket.receive()).await {
            let size = u32::try_from(echo.id.wrapping_sub(first_id)).ok().filter(|size| echo.is_answer && *size <= mtu);
            largest.entry(echo.path).and_modify(|known| *known = size.unwrap_or(0).max(*known));
            if largest.iter().all(|(path, known)| *known >= goal(path)) {
                return;
            }
        }
    }
}
