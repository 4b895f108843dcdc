//! Has new volumes provisioned for those whose disk is gone, or whose class `--map-class` changes.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use trellis_client::object::Named;
use trellis_model::backup::awaits_restore;
use trellis_model::k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::storage::{self, csi};
use trellis_proto::api::ProvisionVolumeRequest;
use trellis_proto::api::restores_client::RestoresClient;

use super::{Archives, Args, Target, select, verification};
use crate::error::CliError;
use crate::output::escaped;
use crate::session::Session;

/// The control plane may first wait for an attachment, and then for a provisioner.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
const CONCURRENT_CALLS: usize = 8;

/// Concerns only the volumes that await their data. Returns whether it has replaced any.
pub(super) async fn replace_volumes(
    session: &Session,
    archives: &Archives<'_>,
    cluster: &[PersistentVolume],
    args: &Args,
) -> Result<bool, CliError> {
    let saved: Vec<_> = archives.volumes.iter().map(|volume| &volume.id).collect();
    let mut requests = Vec::new();
    let mut targets = Vec::new();
    for candidate in select(&saved, cluster, args).0 {
        targets.push(Target { archive: candidate.archive, volume: candidate.id.name.clone() });
        let Some(volume) = cluster.iter().find(|volume| volume.name() == candidate.id.name) else { continue };
        let class = args.map_class.iter().find(|(old, _)| old == storage::volume_class(volume));
        if awaits_restore(volume) && (class.is_some() || csi::source(volume).is_some()) {
            let request = ProvisionVolumeRequest {
                volume: candidate.id.name,
                storage_class: class.map(|(_, new)| new.clone()).unwrap_or_default(),
                bytes: archives.volumes[candidate.archive].bytes,
                node_map: args.map_node.iter().cloned().collect(),
            };
            requests.push(replace(session, candidate.id.claim, request));
        }
    }
    if !requests.is_empty() {
        verification::of_others(archives, &targets).await?;
        verification::of_targets(archives, &targets).await?;
        eprintln!("Checking which disks exist. This waits for the nodes that have them; see `trellis get nodes`.");
    }
    let outcomes: Vec<_> = stream::iter(requests).buffered(CONCURRENT_CALLS).collect().await;
    Ok(outcomes.into_iter().collect::<Result<Vec<bool>, _>>()?.contains(&true))
}

async fn replace(session: &Session, claim: String, request: ProvisionVolumeRequest) -> Result<bool, CliError> {
    let request = &request;
    let call = |chan| async move { RestoresClient::new(chan).provision(request.clone()).await };
    let reply = session.conn()?.for_bulk().call_within(CALL_TIMEOUT, call).await?.into_inner();
    let is_replaced = reply.volume != request.volume;
    if is_replaced {
        eprintln!("{}", escaped(&format!("{claim} has the new volume {}. {}.", reply.volume, reply.note)));
    }
    Ok(is_replaced)
}
