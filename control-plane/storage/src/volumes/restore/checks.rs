//! What a client can ask before it begins a restore. Nothing here changes the cluster.

use std::collections::BTreeMap;

use futures::stream::{self, StreamExt as _};
use k8s_openapi::api::core::v1::{LocalVolumeSource, PersistentVolume};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_apiserver::keys::KeyState;
use trellis_apiserver::ops::ApiError;
use trellis_base::reader;
use trellis_model::storage::{self, node_path};
use trellis_proto::api::{CheckSpaceReply, VolumeFootprint};
use trellis_proto::pki;

use super::MAX_VOLUMES_PER_RESTORE;
use crate::volumes::agent::Detail;
use crate::volumes::{Refusal, Volume, VolumeError, VolumeOps, space};

const CONCURRENT_DISKS: usize = 16;

/// What a restore adds to one disk of one node.
struct Demand {
    node: String,
    /// Any volume on that disk.
    volume: Volume,
    bytes: u64,
    inodes: u64,
}

impl VolumeOps {
    /// Whether the cluster has this CA, or had it before a rotation.
    pub fn has_had_ca(&self, pem: &str) -> Result<bool, ApiError> {
        let Ok(fingerprint) = pki::fingerprint(pem) else { return Ok(false) };
        Ok(match KeyState::read(self.ops().store())?.cas {
            Some(cas) => cas.fingerprints.contains(&fingerprint),
            None => self.agents.credentials().ca_pem().contains(pem),
        })
    }

    /// Whether the nodes can hold these volumes in addition to their current data.
    pub async fn check_restore_space(&self, footprints: &[VolumeFootprint]) -> Result<CheckSpaceReply, VolumeError> {
        if footprints.len() > MAX_VOLUMES_PER_RESTORE {
            return Err(
                ApiError::BadRequest(format!("a restore takes at most {MAX_VOLUMES_PER_RESTORE} volumes")).into()
            );
        }
        self.sync().await?;
        let classes = reader::list::<StorageClass>(self.ops().store(), None, node_path::PARAMETER);
        let has_other_disks = classes.iter().any(|class| node_path::of_class(&class.object).is_some());
        let (mut reply, mut demands) = (CheckSpaceReply::default(), BTreeMap::new());
        for VolumeFootprint { name, node, bytes, inodes } in footprints {
            if node.is_empty() {
                reply
                    .unchecked
                    .push("the space of CSI volumes and new volumes is checked when the restore runs".to_owned());
                reply.unchecked.dedup();
                continue;
            }
            let volume = match self.provisioned(name) {
                Ok(volume) => volume,
                Err(_) if !has_other_disks => on_default_disk(name, node),
                Err(_) => {
                    reply.unchecked.push(format!("volume {name} does not exist, so its disk is unknown"));
                    continue;
                }
            };
            // A size-limited volume is one file on its node.
            let inodes = if storage::is_size_limited(&volume.object) { 0 } else { *inodes };
            let disk = (node, node_path::of_volume(&volume.object));
            let demand = demands.entry(disk).or_insert(Demand { node: node.clone(), volume, bytes: 0, inodes: 0 });
            demand.bytes = demand.bytes.saturating_add(*bytes);
            demand.inodes = demand.inodes.saturating_add(inodes);
        }
        let checks: Vec<_> = demands.into_values().map(|demand| self.check_demand(demand)).collect();
        let verdicts: Vec<_> = stream::iter(checks).buffered(CONCURRENT_DISKS).collect().await;
        for error in verdicts.into_iter().filter_map(Result::err) {
            match error {
                VolumeError::Refused(
                    Refusal::NoSpace { .. }
                    | Refusal::NoInodes { .. }
                    | Refusal::TrashNeedsSpace { .. }
                    | Refusal::TrashNeedsInodes { .. },
                ) => {
                    reply.shortages.push(error.to_string());
                }
                _ => reply.unchecked.push(error.to_string()),
            }
        }
        Ok(reply)
    }

    async fn check_demand(&self, Demand { node, volume, bytes, inodes }: Demand) -> Result<(), VolumeError> {
        match self.node(&node) {
            None => return Err(Refusal::NoSuchNode(node).into()),
            Some(object) if !reader::is_ready(&object) => return Err(Refusal::NotReady(node).into()),
            Some(_) => {}
        }
        let disk = self.measure_fully(&node, &volume, Detail::Existence).await?;
        self.check_bytes(&node, &volume, bytes, &disk)?;
        Ok(space::check_inodes(&node, inodes, &disk)?)
    }
}

/// Stands in for a volume that the restore would create.
fn on_default_disk(name: &str, node: &str) -> Volume {
    let mut object = PersistentVolume::default();
    object.metadata.name = Some(name.to_owned());
    let annotations = [(storage::PROVISIONED_BY, storage::LOCAL_PROVISIONER), (storage::SELECTED_NODE, node)];
    object.metadata.annotations = Some(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    let path = storage::provisioned_path(name).display().to_string();
    object.spec.get_or_insert_default().local = Some(LocalVolumeSource { path, fs_type: None });
    Volume { revision: 0, object }
}
