//! A simulated Kubernetes node: a kubelet's Node, Lease, watches and status updates, and kube-proxy's watches.

use std::{sync::Arc, time::Duration};

use hyper::Method;
use serde_json::{Value, json};
use trellis_proto::client::ClusterContext;

use super::fleet::{self, Fleet};
use crate::rest::client::Client;

/// The kubelet's default.
const LEASE_PERIOD: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(400);
const PATCH_ATTEMPTS: usize = 20;
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

pub(super) async fn start(context: &ClusterContext, number: usize, fleet: &Arc<Fleet>) -> Result<(), String> {
    let (name, mut context) = (fleet::node_name(number), context.clone());
    let first = number % context.endpoints.len().max(1);
    context.endpoints.rotate_left(first);
    let client = Client::connect(&context, 1).await?;
    client.send(0, Method::POST, "/api/v1/nodes", fleet::node(number).to_string()).await?;
    let lease = json!({"metadata": {"name": name}, "spec": {"holderIdentity": name, "leaseDurationSeconds": 40}});
    client.send(0, Method::POST, LEASES, lease.to_string()).await?;
    fleet.spawn(renew_lease(client.clone(), name.clone()));

    let own_node = format!("/api/v1/nodes?watch=1&fieldSelector=metadata.name%3D{name}");
    for path in [own_node, "/api/v1/services?watch=1".into(), "/apis/discovery.k8s.io/v1/endpointslices?watch=1".into()]
    {
        tokio::spawn(watch(client.clone(), path, |_| {}));
    }
    let (fleet, mut started) = (Arc::clone(fleet), 0);
    tokio::spawn(watch(
        client.clone(),
        format!("/api/v1/pods?watch=1&fieldSelector=spec.nodeName%3D{name}"),
        move |line| {
            let event: Value = serde_json::from_slice(line).unwrap_or_default();
            let Some(pod) = event["object"]["metadata"]["name"].as_str().filter(|_| fleet.note_bound(&event["object"]))
            else {
                return;
            };
            let path = format!("/api/v1/namespaces/default/pods/{pod}/status");
            let patch = json!({"status": fleet::running_status(number, started)}).to_string();
            started += 1;
            let (client, counted) = (client.clone(), Arc::clone(&fleet));
            fleet.spawn(async move {
                send_patch(&client, &path, &patch).await?;
                counted.note_running();
                Ok(())
            });
        },
    ));
    Ok(())
}

async fn renew_lease(client: Client, name: String) -> Result<(), String> {
    loop {
        let patch = json!({"spec": {"renewTime": format!("{:.6}", jiff::Timestamp::now())}});
        send_patch(&client, &format!("{LEASES}/{name}"), &patch.to_string()).await?;
        tokio::time::sleep(LEASE_PERIOD).await;
    }
}

/// Retries as a simulated Trellis agent does, because an overloaded etcd times out now and then.
async fn send_patch(client: &Client, path: &str, patch: &str) -> Result<(), String> {
    let send = || client.send(0, Method::PATCH, path, patch.to_owned());
    for _ in 1..PATCH_ATTEMPTS {
        if send().await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    send().await.map(drop)
}

/// A broken watch starts again with the current objects.
async fn watch(client: Client, path: String, mut on_line: impl FnMut(&[u8]) + Send) {
    loop {
        drop(client.watch(&path, &mut on_line).await);
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
