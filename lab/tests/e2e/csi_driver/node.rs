//! The node plugin, which checks each call of the agent.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use rustix::mount::MountFlags;
use tonic::Status;
use trellis_lab_core::disk::csi::node::{self, Plugin, bind, mount_at};
use trellis_proto::csi::node::{
    NodeExpandVolumeRequest, NodeFeature, NodeGetInfoResponse, NodePublishVolumeRequest, NodeStageVolumeRequest,
    Topology,
};

use super::{NAME, TOPOLOGY_KEY, attachment_path, report_violation, volume_path};

struct SharedDirectory {
    node: String,
}

pub async fn serve() -> trellis_lab_core::Result<()> {
    node::serve(SharedDirectory { node: std::env::var("NODE").unwrap() }).await
}

fn is_mounted(path: &str) -> bool {
    mount_at(Path::new(path)).unwrap().is_some()
}

fn require(holds: bool, what: &str) -> Result<(), Status> {
    if holds {
        return Ok(());
    }
    report_violation(what);
    Err(Status::failed_precondition(what))
}

/// An inline volume shows what the driver was told, one file for each entry.
fn publish_inline(target: &str, entries: &BTreeMap<String, String>) -> Result<(), Status> {
    if !is_mounted(target) {
        rustix::mount::mount("tmpfs", target, "tmpfs", MountFlags::empty(), None).map_err(std::io::Error::from)?;
    }
    for (key, value) in entries {
        fs::write(Path::new(target).join(key.trim_start_matches("csi.storage.k8s.io/")), value)?;
    }
    Ok(())
}

impl Plugin for SharedDirectory {
    const NAME: &'static str = NAME;
    const FEATURES: &'static [NodeFeature] = &[NodeFeature::StageUnstageVolume, NodeFeature::ExpandVolume];

    fn info(&self) -> NodeGetInfoResponse {
        let accessible_topology = Some(Topology { segments: [(TOPOLOGY_KEY.into(), "lab".into())].into() });
        NodeGetInfoResponse { node_id: self.node.clone(), max_volumes_per_node: 4, accessible_topology }
    }

    fn report_refusal(&self, reason: &str) {
        report_violation(reason);
    }

    fn stage(&self, request: NodeStageVolumeRequest) -> Result<(), Status> {
        let attached_to = fs::read_to_string(attachment_path(&request.volume_id)).unwrap_or_default();
        require(attached_to == self.node, "staged on a node that it is not attached to")?;
        require(request.publish_context.get("node") == Some(&self.node), "staged without the attachment's metadata")?;
        require(request.secrets.get("password").is_some_and(|text| text == "stage"), "staged without its Secret")?;
        bind(&volume_path(&request.volume_id), Path::new(&request.staging_target_path))
    }

    fn publish(&self, mut request: NodePublishVolumeRequest) -> Result<(), Status> {
        if request.volume_context.get("csi.storage.k8s.io/ephemeral").is_some_and(|text| text == "true") {
            request.volume_context.append(&mut request.secrets);
            return publish_inline(&request.target_path, &request.volume_context);
        }
        require(is_mounted(&request.staging_target_path), "published without being staged")?;
        bind(Path::new(&request.staging_target_path), Path::new(&request.target_path))
    }

    fn expand(&self, request: NodeExpandVolumeRequest) -> Result<(), Status> {
        require(is_mounted(&request.volume_path), "expanded without being published")?;
        let size = request.capacity_range.unwrap_or_default().required_bytes;
        Ok(fs::write(Path::new(&request.volume_path).join("size"), size.to_string())?)
    }
}
