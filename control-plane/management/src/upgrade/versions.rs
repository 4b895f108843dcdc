//! Finds each daemon's version from a member's status, an agent's Node, and gossip.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use tokio::time::timeout;
use trellis_apiserver::keys::Kind;
use trellis_apiserver::ops::ApiError;
use trellis_base::reader::{is_ready, list};
use trellis_controllers::nodes::subscriber::socket_path;
use trellis_proto::api::{DaemonVersion, NodeVersions, StatusRequest};
use trellis_proto::client::Connection;
use trellis_proto::identity::Identity;
use trellis_proto::netd::membership_client::MembershipClient;
use trellis_proto::netd::{Liveness, MembershipView, WatchRequest};
use trellis_proto::patience::stretched;
use trellis_proto::tls::ClientTls;
use trellis_store::FIRST_FEATURE_LEVEL;
use trellis_store::raft::Member;

use crate::ClusterOps;
use crate::rotation::progress::participants;

const ASK_TIMEOUT: Duration = Duration::from_secs(3);
const RUNTIME_PREFIX: &str = "trellis://";
const MAX_VERSION_CHARS: usize = 64;

/// Ends with a read barrier, so the store is current afterwards.
pub(super) async fn collect(cluster: &ClusterOps, run_dir: &Path) -> Result<Vec<NodeVersions>, ApiError> {
    let members: Vec<Member> = cluster.consensus.members().into_iter().map(|status| status.member).collect();
    let limit = stretched(ASK_TIMEOUT) + cluster.consensus.distance_allowance();
    let asking = join_all(members.iter().map(|member| timeout(limit, ask(cluster, member))));
    let (answers, view) = tokio::join!(asking, timeout(limit, gossip_view(run_dir)));
    cluster.ops.backend().read_barrier().await?;

    let mut nodes: BTreeMap<String, NodeVersions> = BTreeMap::new();
    for (member, answer) in members.into_iter().zip(answers) {
        nodes.entry(member.name).or_default().member = Some(answer.ok().flatten().unwrap_or_default());
    }
    // Every daemon has a certificate, also one that has never reported.
    for daemon in participants(cluster.ops.store(), Kind::Ca) {
        match daemon {
            Identity::Agent(name) => nodes.entry(name).or_default().agent = Some(DaemonVersion::default()),
            Identity::Netd(name) => nodes.entry(name).or_default().netd = Some(DaemonVersion::default()),
            _ => {}
        }
    }
    for node in list::<Node>(cluster.ops.store(), None, RUNTIME_PREFIX) {
        let info = node.object.status.as_ref().and_then(|status| status.node_info.as_ref());
        if let Some(version) = info.and_then(|info| info.container_runtime_version.strip_prefix(RUNTIME_PREFIX)) {
            let versions = nodes.entry(node.name().to_owned()).or_default();
            versions.agent = Some(reported(version, is_ready(&node.object)));
            versions.netd = Some(DaemonVersion::default());
        }
    }
    for peer in view.ok().flatten().unwrap_or_default().members {
        if let Some(versions) = nodes.get_mut(&peer.node) {
            versions.netd = Some(reported(&peer.version, peer.liveness() == Liveness::Alive));
        }
    }
    Ok(nodes.into_iter().map(|(name, versions)| NodeVersions { name, ..versions }).collect())
}

/// A node's text ends up on an administrator's terminal.
fn reported(version: &str, reachable: bool) -> DaemonVersion {
    let version = version.chars().filter(char::is_ascii_graphic).take(MAX_VERSION_CHARS).collect();
    DaemonVersion { version, reachable, feature_level: 0 }
}

async fn ask(cluster: &ClusterOps, member: &Member) -> Option<DaemonVersion> {
    let status = if member.id == cluster.consensus.id() {
        cluster.status().await
    } else {
        let tls = ClientTls::to_member(&cluster.credentials).ok()?;
        let connection = Connection::to_distant_member(format!("https://{}", member.api_address), tls);
        connection.cluster().status(StatusRequest {}).await.ok()?.into_inner()
    };
    let itself = status.members.iter().find(|listed| listed.id == member.id)?;
    let feature_level = itself.feature_level.unwrap_or(FIRST_FEATURE_LEVEL);
    Some(DaemonVersion { feature_level, ..reported(&status.version, true) })
}

async fn gossip_view(run_dir: &Path) -> Option<MembershipView> {
    let target = format!("unix://{}", socket_path(run_dir).display());
    let mut netd = MembershipClient::connect(target).await.ok()?;
    netd.watch(WatchRequest {}).await.ok()?.into_inner().message().await.ok()?
}
