//! Pods as objects: how many a second the whole API path takes; and what the groups that run Pods
//! share.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use trellis_client::{Connection, DeleteParams, key_of};
use trellis_model::Resource;
use trellis_proto::api::CreateRequest;

use super::writes::{CONNECTIONS, connections, create_numbered, create_request};
use crate::{
    Bench, Error, Result,
    backend::Namespaces,
    cluster::Api,
    load, memory,
    report::{Aim, Figure},
    wait, workload,
};

const LENGTH: Duration = Duration::from_secs(4);
const ROUNDS: usize = 3;
const REMOVED_AT_ONCE: usize = 64;

const CLIENTS: [usize; 2] = [16, 64];

pub(crate) fn creates(bench: &mut Bench<'_>) -> Result<()> {
    let runtime = load::runtime()?;
    let connections = connections(bench.lab, CONNECTIONS)?;
    let serial = Arc::new(AtomicU64::new(0));
    for clients in CLIENTS {
        let mut rates = Vec::new();
        for _ in 0..bench.rounds(ROUNDS) {
            rates.push(runtime.block_on(create_numbered(idle_pod, &connections, &serial, clients, LENGTH))?.per_second);
        }
        let name = format!("Pod creates, {clients} clients");
        bench.report.add(Figure::limit(name, "/s", rates, Aim::AtLeast(4000.0)));
    }
    // Too many to be removed one after the other.
    let all = serial.load(Ordering::Relaxed);
    let remove = |n: u64| delete(connections[n as usize % CONNECTIONS].clone(), format!("idle{n}"));
    runtime.block_on(load::each(0..all, REMOVED_AT_ONCE, remove))?;
    remove_all(bench.api)
}

pub(crate) fn idle_pod(serial: u64) -> CreateRequest {
    let name = format!("idle{serial}");
    // A selector that no node has: stored, judged unschedulable, not run.
    let pod = pod(&name, &json!({ "bench.trellis/none": "x" }));
    create_request(key_of(Resource::Pod, "default", &name), pod.to_string())
}

async fn delete(connection: Connection, name: String) -> std::result::Result<(), String> {
    let params = DeleteParams { grace_period_seconds: Some(0), ..DeleteParams::default() };
    match trellis_client::Api::raw(&connection, key_of(Resource::Pod, "default", "")).delete(&name, &params).await {
        Ok(_) | Err(trellis_client::Error::NotFound(_)) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

pub(crate) fn pod(name: &str, node_selector: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": { "name": name, "namespace": "default", "labels": { "app": "bench" } },
        "spec": {
            "nodeSelector": node_selector,
            "terminationGracePeriodSeconds": 0,
            "containers": [{ "name": "web", "image": workload::web::IMAGE, "imagePullPolicy": "IfNotPresent" }],
        },
    })
}

/// For comparisons with a kube-apiserver that has no scheduler: Trellis must not place the Pod either.
pub(crate) fn gated(name: &str) -> String {
    let mut pod = pod(name, &json!({}));
    pod["spec"]["schedulingGates"] = json!([{"name": "trellis.dev/bench"}]);
    pod.to_string()
}

/// Deletes the bench's Pods, and waits until no node runs a Pod any more.
pub(crate) fn stop_all(lab: &Namespaces, api: &Api) -> Result<()> {
    remove_all(api)?;
    wait::until_true("the Pods' shims to end", Duration::from_secs(300), || !memory::has_shims(lab))
}

/// Deletes the bench's Pods and waits until they are gone.
pub(crate) fn remove_all(api: &Api) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(300);
    loop {
        let pods = api.wait(api.objects(Resource::Pod, "default").labels("app=bench").list())?.items;
        if pods.is_empty() {
            return Ok(());
        }
        if Instant::now() > end {
            let why = format!("{} Pods are left after 300 s", pods.len());
            return Err(Error::Format { what: "removing the bench's Pods".to_owned(), why });
        }
        for pod in &pods {
            if pod["metadata"]["deletionTimestamp"].is_null() {
                api.remove(Resource::Pod, "default", pod["metadata"]["name"].as_str().unwrap_or_default(), Some(0))?;
            }
        }
        thread::sleep(wait::PERIOD);
    }
}
