//! Records which node holds a virtual IP.

use std::net::Ipv4Addr;

use serde_json::json;
use trellis_model::k8s_openapi::api::core::v1::Service;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::{Resource, Typed as _, virtual_ip};

use crate::auth::Caller;
use crate::encode::key_of;
use crate::error::ApiError;
use crate::ops::{Call, Ops, Part, WriteOptions, WriteRequest};
use crate::target::Target;

/// What a node says about one virtual IP.
#[derive(Debug)]
pub struct HolderReport<'a> {
    /// The reporting node.
    pub node: &'a str,
    /// The Service's Namespace.
    pub namespace: &'a str,
    /// The Service's name.
    pub service: &'a str,
    /// The virtual IP that the node knows for the Service.
    pub address: Ipv4Addr,
    /// Whether the node answers ARP for it.
    pub held: bool,
}

/// Writes the holder to the Service. An outdated report is ignored; netd repeats a current one until it sees it there.
///
/// # Errors
/// Those of a patch, including a conflict with another write.
pub async fn record_holder(ops: &Ops, report: HolderReport<'_>) -> Result<(), ApiError> {
    let Some(found) = ops.store().get(&key_of(Resource::Service, report.namespace, report.service)) else {
        return Ok(());
    };
    let service = Service::from_json(&found.object.json).map_err(|error| ApiError::Internal(error.to_string()))?;
    let is_recorded = virtual_ip::holder(&service) == Some(report.node);
    if virtual_ip::address(&service) != Some(report.address) || is_recorded == report.held {
        return Ok(());
    }
    let mut status = service.status.unwrap_or_default();
    virtual_ip::set_holder(&mut status, report.held.then_some(report.node), Time(crate::clock::now()));
    let patch = json!({
        "metadata": {"resourceVersion": found.revision.to_string()},
        "status": {"conditions": status.conditions},
    });
    let (caller, target) =
        (Caller::System("virtual-ips"), Target::new(Resource::Service, report.namespace, report.service));
    ops.write(
        Call::new(&caller, &target, &WriteOptions::default()),
        WriteRequest::merge_patch(Part::Status, patch.to_string().as_bytes()),
    )
    .await
    .map(drop)
}
