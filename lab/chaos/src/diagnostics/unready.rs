//! Diagnoses the workloads that lack Ready Pods when a test ends.

use std::time::Duration;

use trellis_client::Api;
use trellis_diagnose::Report;
use trellis_model::Resource;
use trellis_proto::{client::Connection, patience::stretched};

use crate::objects::Workload;

const MAX_WORKLOADS: usize = 5;
/// The cluster may be what has failed.
const TIME_LIMIT: Duration = Duration::from_secs(15);

/// Leaves out a workload that cannot be examined in time.
pub(crate) async fn diagnose(conn: &Connection, workloads: &[Workload]) -> Vec<Report> {
    let examinations = workloads
        .iter()
        .take(MAX_WORKLOADS)
        .map(|workload| tokio::time::timeout(stretched(TIME_LIMIT), examine(conn, workload)));
    let results = futures::future::join_all(examinations).await;
    results.into_iter().filter_map(|result| result.ok()?).filter(|report| !report.findings.is_empty()).collect()
}

async fn examine(conn: &Connection, workload: &Workload) -> Option<Report> {
    let objects = Api::any(conn, Resource::from_resource_name(&workload.kind)?, &workload.namespace);
    let object = objects.get(&workload.name).await.ok()?;
    trellis_diagnose::examine(conn, &object).await.ok()
}
