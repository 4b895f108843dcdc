//! Connections that stay with one control-plane member, so that a deposed leader is asked too.

use std::time::Duration;

use tonic::Status;
use trellis_client::{Api, List};
use trellis_proto::{
    api::{Consistency, Object, ObjectKey},
    client::{ClusterContext, Connection},
    patience::stretched,
};

use crate::{Error, Result, backend::ChaosTarget, cluster::contexts};

const CALL_LIMIT: Duration = Duration::from_secs(3);
/// A watch has a bookmark at least every 5 s.
pub(crate) const WATCH_SILENCE: Duration = Duration::from_secs(12);
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub(crate) struct Member {
    pub name: String,
    pub connection: Connection,
}

/// A cluster that is reached through `kubectl` has none.
pub(crate) fn connect(lab: &dyn ChaosTarget) -> Result<Vec<Member>> {
    let Some(lab) = lab.as_lab() else { return Ok(Vec::new()) };
    let path = lab.lab_layout().contexts();
    let context = contexts::read(&path)?;
    let connect = |name: &String| {
        let pinned = ClusterContext { endpoints: vec![lab.api_endpoint(name)], ..context.clone() };
        let invalid = |why: String| Error::Format { what: path.display().to_string(), why };
        Ok(Member { name: name.clone(), connection: pinned.connect(name).map_err(|e| invalid(e.to_string()))? })
    };
    lab.topology().control_planes().map(|node| connect(&node.name)).collect()
}

/// One attempt, with a deadline.
pub(crate) async fn once<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(stretched(CALL_LIMIT), call).await {
        Ok(reply) => reply.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded("no response")),
    }
}

/// All pages of a list.
pub(crate) async fn list(connection: &Connection, key: ObjectKey, from: Consistency) -> Result<List<Object>, Status> {
    Ok(Api::raw(connection, key).consistency(from).list().await?)
}

/// Whether a watch asked for a revision that the member has compacted.
pub(crate) fn is_expired(status: &Status) -> bool {
    trellis_proto::status::details(status).is_some_and(|details| details.reason == "Expired")
}
