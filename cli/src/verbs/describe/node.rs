//! `describe node`: its Pods and the resources that they take.

use std::collections::BTreeSet;

use trellis_client::object::Named;
use trellis_model::devices::{self, NodeDevices, held_by};
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::pod_resources::effective_spec;
use trellis_model::quantity::Quantity;
use trellis_model::resources::{self, Amounts};

use super::Description;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::object::typed;
use crate::output::{columns, table};
use crate::session::{Query, Row, Session, identity};

pub(crate) async fn describe(session: &Session, node: &Node, out: &mut Description<'_>) -> Result<(), CliError> {
    out.columns(&["Status", "Roles"]);
    let kind = session.kinds().await?.complete(Kind::POD);
    let query = Query { fields: format!("spec.nodeName={}", node.name()), ..Default::default() };
    let (pods, _) = session.list_rows(kind, &query).await?;
    let line = |pod: &Row| {
        let (namespace, name) = identity(&pod.object);
        let cell = |header| columns::cell(kind, pod, header);
        vec![format!("  {namespace}"), name.to_owned(), cell("Ready"), cell("Status")]
    };
    let table = table::render(["  Namespace", "Name", "Ready", "Status"], &pods.iter().map(line).collect::<Vec<_>>());
    let pods: Vec<Pod> = pods.iter().map(|row| typed(&row.object)).collect::<Result<_, _>>()?;
    out.body.push_str(&format!("Pods:  ({} in total)\n{table}{}", pods.len(), allocated(node, &pods)));
    out.body.push_str(&device_tables(node, &pods));
    Ok(())
}

/// Requests and limits of the node's unfinished Pods, as a share of what it can allocate.
fn allocated(node: &Node, pods: &[Pod]) -> String {
    let (mut requests, mut limits) = (Amounts::default(), Amounts::default());
    for spec in pods.iter().filter(|pod| !resources::is_finished(pod)).filter_map(effective_spec) {
        requests.add(&resources::pod_requests(&spec));
        limits.add(&resources::pod_limits(&spec));
    }
    let has = resources::node_allocatable(node);
    let cell = |amount: i64, has: i64, shown: fn(i64) -> Quantity| {
        let percent = if has > 0 { i128::from(amount) * 100 / i128::from(has) } else { 0 };
        format!("{} ({percent}%)", shown(amount))
    };
    let row = |name: &str, of: fn(&Amounts) -> i64, shown: fn(i64) -> Quantity| {
        vec![format!("  {name}"), cell(of(&requests), of(&has), shown), cell(of(&limits), of(&has), shown)]
    };
    let rows = [
        row("cpu", |a| a.cpu_milli, Quantity::from_milli),
        row("memory", |a| a.memory_bytes, Quantity::from_bytes),
        row("ephemeral-storage", |a| a.ephemeral_storage_bytes, Quantity::from_bytes),
    ];
    format!("Allocated resources:\n{}", table::render(["  Resource", "Requests", "Limits"], &rows))
}

/// The resources of device plugins, then each device that is held or unhealthy. Empty for a node without plugins.
fn device_tables(node: &Node, pods: &[Pod]) -> String {
    let resources = devices::of_node(node);
    if resources.is_empty() {
        return String::new();
    }
    let mut devices = Vec::new();
    for pod in pods {
        for held in held_by(pod) {
            let holder = format!("{}/{} ({})", pod.namespace(), pod.name(), held.container);
            devices.push(vec![format!("  {}", held.resource), held.id.to_owned(), held.health.to_owned(), holder]);
        }
    }
    let mut totals = Vec::new();
    for NodeDevices { resource, capacity, healthy, plugin, .. } in resources {
        let resource = format!("  {resource}");
        let held: BTreeSet<String> =
            devices.iter().filter(|row| row[0] == resource).map(|row| row[1].clone()).collect();
        let idle = plugin.unhealthy.into_iter().filter(|id| !held.contains(id));
        devices.extend(idle.map(|id| vec![resource.clone(), id, "Unhealthy".to_owned(), "<none>".to_owned()]));
        let state = if plugin.registered { "Registered" } else { "NotRegistered" };
        totals.push(vec![
            resource,
            state.to_owned(),
            capacity.to_string(),
            healthy.to_string(),
            held.len().to_string(),
        ]);
    }
    let totals = table::render(["  Resource", "Plugin", "Capacity", "Healthy", "In use"], &totals);
    if devices.is_empty() {
        return format!("Device plugins:\n{totals}");
    }
    devices.sort();
    let devices = table::render(["  Resource", "ID", "Health", "Held by"], &devices);
    format!("Device plugins:\n{totals}Devices:\n{devices}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn what_a_nodes_pods_take() {
        let node = json!({"metadata":{"name":"n1"},"status":{"allocatable":{"cpu":"2","memory":"1Gi","ephemeral-storage":"10Gi"}}});
        let pod = |phase: &str| {
            json!({"metadata":{"name":"p"},"status":{"phase":phase},"spec":{"containers":[
                {"name":"a","resources":{"requests":{"cpu":"100m","memory":"64Mi"},"limits":{"memory":"128Mi"}}},
                {"name":"b","resources":{"requests":{"cpu":"150m"}}}]}})
        };
        assert_eq!(
            allocated(
                &typed(&node).unwrap(),
                &["Running", "Succeeded", "Pending"].map(|phase| typed(&pod(phase)).unwrap())
            ),
            "Allocated resources:\n  \
             Resource            Requests      Limits\n  \
             cpu                 500m (25%)    0 (0%)\n  \
             memory              128Mi (12%)   256Mi (25%)\n  \
             ephemeral-storage   0 (0%)        0 (0%)\n"
        );
    }
}
