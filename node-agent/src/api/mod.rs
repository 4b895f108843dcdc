//! All that the agent says to the control plane, over one connection that fails over by itself:
//! [`refs`] and [`services`] read,
//! [`status`], [`node`], [`lease`] and [`renew`] write.
pub mod kept;
pub mod keys;
pub mod lease;
pub mod members;
pub mod node;
mod node_ipv6;
pub mod refs;
pub mod renew;
pub mod services;
pub mod status;
pub mod tokens;

use k8s_openapi::api::core::v1::Pod;
use std::{collections::BTreeSet, path::Path};
pub use trellis_client::Error as ApiError;
use trellis_client::{Api, DeleteParams, ObjectKey, Preconditions, object::Named};
use trellis_proto::{
    client::Connection,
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
pub(crate) async fn delete_pod(conn: &Connection, pod: &Pod) -> Result<(), ApiError> {
    let preconditions = Preconditions::uid(pod.uid());
    let params = DeleteParams { grace_period_seconds: Some(0), preconditions, ..DeleteParams::default() };
    // Not decoded, because the reply for a Pod that is gone need not be a Pod.
    let pods = ObjectKey { kind: "Pod".into(), namespace: pod.namespace().into(), ..ObjectKey::default() };
    match Api::raw(conn, pods).delete(pod.name(), &params).await {
        Ok(_) | Err(ApiError::NotFound(_) | ApiError::Conflict(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
