//! All that the agent says to the control plane, over one connection that fails over by itself:
//! [`watch`], [`refs`] and [`services`] read,
//! [`status`], [`node`], [`lease`], [`events`] and [`renew`] write.
pub mod kept;
pub mod keys;
pub mod lease;
pub mod members;
pub mod node;
pub mod refs;
pub mod renew;
pub mod services;
pub mod status;
pub mod tokens;

use k8s_openapi::api::core::v1::Pod;
use std::{collections::BTreeSet, path::Path};
pub use trellis_api_client::{ApiError, create, describe, events, get, key, update, watch};
pub(crate) use trellis_api_client::{decode, list, refused};
use trellis_proto::{
    api::DeleteRequest,
    client::{Connection, request_id},
    node_config::NodeConfig,
    tls::{ClientTls, Credentials},
};

/// A connection for a process that does not run the daemon, and the node's name.
pub(crate) fn connect(config_dir: &Path) -> anyhow::Result<(Connection, String)> {
    let config = NodeConfig::load(config_dir)?;
    let tls = ClientTls::to_member(&Credentials::load(&config_dir.join("pki"), "agent")?)?;
    Ok((Connection::for_daemon(members::endpoints(&config, &BTreeSet::new()), tls), config.node_name))
}

/// Takes a Pod out of the API for good; one that is gone, or whose name another bears, is done.
pub async fn delete_pod(conn: &Connection, pod: &Pod) -> Result<(), ApiError> {
    let meta = &pod.metadata;
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let key = key("Pod", namespace, meta.name.as_deref().unwrap_or_default());
    let request = DeleteRequest {
        key: Some(key.clone()),
        grace_period_seconds: Some(0),
        uid: meta.uid.clone().unwrap_or_default(),
        revision: 0,
        request_id: request_id(),
        dry_run: false,
        orphan: false,
        foreground: false,
    };
    let call = conn.call(|chan| chan.delete(request.clone()));
    match call.await.map_err(|s| refused(&key, s)) {
        Ok(_) | Err(ApiError::NotFound(_) | ApiError::Conflict(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
