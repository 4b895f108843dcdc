//! Reads what the cluster's health is judged from.

use std::time::Duration;

use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};
use trellis_client::Api;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::TEST_WRITE_METADATA;
use trellis_proto::api::backups_client::BackupsClient;
use trellis_proto::api::cluster_client::ClusterClient;
use trellis_proto::api::upgrades_client::UpgradesClient;
use trellis_proto::api::{
    BackupStatus, GetBackupStatusRequest, GetUpgradeRequest, StatusReply, StatusRequest, UpgradeStatus,
};
use trellis_proto::client::{Chan, Connection};
use trellis_proto::patience::stretched;

use crate::gather::cluster::ControlPlane;

/// A member gives a test write 5 s, and more if the others are far away.
const TIMEOUT: Duration = Duration::from_secs(12);

pub(super) struct Sources {
    /// Why a write cannot commit.
    pub test_write: Result<Vec<String>, Status>,
    pub certificates: Result<ControlPlane, Status>,
    pub nodes: Result<Vec<Node>, Status>,
    pub backups: Result<BackupStatus, Status>,
    /// Read only while a member supports a higher feature level than the cluster has.
    pub upgrade: Option<Result<UpgradeStatus, Status>>,
}

impl Sources {
    pub(crate) fn nothing_wrong() -> Self {
        Self {
            test_write: Ok(Vec::new()),
            certificates: Ok(ControlPlane::default()),
            nodes: Ok(Vec::new()),
            backups: Ok(BackupStatus::default()),
            upgrade: None,
        }
    }

    pub async fn read(conn: &Connection, status: &StatusReply) -> Self {
        let (test_write, certificates, nodes, backups, upgrade) = tokio::join!(
            in_time(conn.call(test_write)),
            in_time(ControlPlane::fetch(conn)),
            with_quorum(status, nodes(conn)),
            with_quorum(status, backups(conn)),
            upgrade(conn, status),
        );
        Self { test_write, certificates, nodes, backups, upgrade }
    }

    /// Takes the sources that the user may not read for healthy, and names them.
    pub(crate) fn skip_forbidden(&mut self) -> Vec<&'static str> {
        let sources = [
            ("writes", skip_if_forbidden(&mut self.test_write)),
            ("certificates", skip_if_forbidden(&mut self.certificates)),
            ("nodes", skip_if_forbidden(&mut self.nodes)),
            ("backups", skip_if_forbidden(&mut self.backups)),
        ];
        sources.into_iter().filter(|(_, is_skipped)| *is_skipped).map(|(name, _)| name).collect()
    }
}

fn skip_if_forbidden<T: Default>(source: &mut Result<T, Status>) -> bool {
    let is_forbidden = source.as_ref().is_err_and(|error| error.code() == Code::PermissionDenied);
    if is_forbidden {
        *source = Ok(T::default());
    }
    is_forbidden
}

async fn in_time<T>(read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let limit = stretched(TIMEOUT);
    match tokio::time::timeout(limit, Box::pin(read)).await {
        Ok(answer) => answer,
        Err(_) => Err(Status::deadline_exceeded(format!("no answer within {} s", limit.as_secs()))),
    }
}

async fn with_quorum<T>(status: &StatusReply, read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    if status.leader_id == 0 {
        return Err(Status::unavailable("that needs a quorum"));
    }
    in_time(read).await
}

/// Why a write cannot commit, or may stop doing so. A member of release 0.7.0 does not try one.
pub async fn test_write(chan: Chan) -> Result<Vec<String>, Status> {
    let mut request = Request::new(StatusRequest {});
    request.metadata_mut().insert_bin(TEST_WRITE_METADATA, MetadataValue::from_bytes(b"1"));
    let reply = ClusterClient::new(chan).status(request).await?;
    let values = reply.metadata().get_all_bin(TEST_WRITE_METADATA);
    let texts = values.into_iter().filter_map(|text| text.to_bytes().ok());
    Ok(texts.map(|text| String::from_utf8_lossy(&text).into_owned()).collect())
}

async fn nodes(conn: &Connection) -> Result<Vec<Node>, Status> {
    Ok(Api::<Node>::all(conn).list().await?.items)
}

async fn backups(conn: &Connection) -> Result<BackupStatus, Status> {
    let get = |chan| async move { BackupsClient::new(chan).get_status(GetBackupStatusRequest {}).await };
    Ok(conn.call(get).await?.into_inner())
}

/// The call reaches every node, so it is made only during an upgrade.
async fn upgrade(conn: &Connection, status: &StatusReply) -> Option<Result<UpgradeStatus, Status>> {
    let highest_level = status.members.iter().filter_map(|member| member.feature_level).max()?;
    if status.leader_id == 0 || highest_level <= status.feature_level {
        return None;
    }
    let get = |chan| async move { UpgradesClient::new(chan).get(GetUpgradeRequest {}).await };
    Some(in_time(conn.call(get)).await.map(tonic::Response::into_inner))
}
