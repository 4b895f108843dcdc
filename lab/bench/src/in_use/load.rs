//! The load of a small cluster in use, as REST requests that are the same for Trellis and Kubernetes.

use std::{
    thread,
    time::{Duration, Instant},
};

use hyper::Method;
use serde_json::{Value, json};
use trellis_model::yaml::Reader;

use crate::{Error, Result, api::rest, backend::Namespaces, cluster, wait, workloads::starts::LIMIT};

/// The replicas in the manifest.
const SERVERS: usize = 30;
const LEASES: usize = 6;
const LEASE_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
/// client-go's defaults for leader election.
const RENEW_PERIOD: Duration = Duration::from_secs(2);
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// One of these is scraped after each renewal.
const SCRAPED: [&str; 4] = ["/metrics", "/metrics/cadvisor", "/metrics/resource", "/stats/summary"];

type Request<'a> = dyn Fn(Method, &str, String) -> Result<Vec<u8>> + Sync + 'a;

/// The load on one cluster, whose only node is n1 and has the demo's image.
pub struct Load<'a>(pub(super) Box<Request<'a>>);

impl Load<'_> {
    /// Connects to a lab.
    pub fn on_lab(lab: &Namespaces) -> Result<Self> {
        let (runtime, context) = (crate::load::runtime()?, cluster::contexts::read(&lab.layout().contexts())?);
        let client = runtime.block_on(rest::ready(&context)).map_err(rest::failed)?;
        Ok(Self(Box::new(move |method, path, body| {
            runtime.block_on(client.send(0, method, path, body)).map(Vec::from).map_err(rest::failed)
        })))
    }

    /// Creates all objects, and waits until the Pods are Ready.
    pub fn install(&self) -> Result<()> {
        for document in Reader::default().documents(include_str!("load.yaml")) {
            self.create(&document.map_err(|error| Error::format("load.yaml", error))?.value)?;
        }
        // 4 MB in all.
        let text = json!({"type": "string", "description": "Some words. ".repeat(17)});
        let schema = fields(4, &fields(20, &fields(5, &text)));
        for n in 0..40 {
            let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
            let definition = json!({"metadata": {"name": format!("thing{n}s.example.com")}, "spec": {
                "group": "example.com", "scope": "Namespaced", "versions": [version],
                "names": {"kind": format!("Thing{n}"), "plural": format!("thing{n}s")}}});
            self.0(Method::POST, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition.to_string())?;
        }
        for n in 0..200 {
            self.create(&json!({"apiVersion": "v1", "kind": "Secret", "type": "helm.sh/release.v1",
                "metadata": {"name": format!("release{n}")}, "data": {"release": "H4sI".repeat(40_000)}}))?;
        }
        for n in 0..LEASES {
            self.0(Method::POST, LEASE_PATH, json!({"metadata": {"name": format!("operator{n}")}}).to_string())?;
            let thing = json!({"apiVersion": "example.com/v1", "kind": format!("Thing{n}"), "metadata": {"name": "a"}});
            wait::until("a CRD to be served", LIMIT, || self.create(&thing).map_err(|error| error.to_string()))?;
        }
        self.0(Method::GET, "/openapi/v2", String::new())?;
        wait::until_true("the load's Pods to be Ready", LIMIT * 2, || self.ready_pods() == Some(SERVERS))
    }

    fn create(&self, object: &Value) -> Result<()> {
        let [version, kind] = ["apiVersion", "kind"].map(|field| object[field].as_str().unwrap_or_default());
        let root = if version == "v1" { "api" } else { "apis" };
        let path = format!("/{root}/{version}/namespaces/default/{}s", kind.to_lowercase());
        self.0(Method::POST, &path, object.to_string()).map(drop)
    }

    /// The value of one of the API server's metrics.
    pub(super) fn metric(&self, name: &str) -> Result<f64> {
        let metrics = self.0(Method::GET, "/metrics", String::new())?;
        let value_in = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        String::from_utf8_lossy(&metrics)
            .lines()
            .find_map(value_in)
            .ok_or_else(|| Error::format(name, "no such metric"))
    }

    fn ready_pods(&self) -> Option<usize> {
        let list = self.0(Method::GET, &format!("{}?labelSelector=load", rest::PATH), String::new()).ok()?;
        let list: Value = serde_json::from_slice(&list).ok()?;
        Some(
            list["items"]
                .as_array()?
                .iter()
                .filter(|pod| cluster::api::condition(pod, "Ready") == Some("True"))
                .count(),
        )
    }

    /// Renews the Leases and scrapes the node. Fails if a Lease would be lost, or a Pod is not Ready at the end.
    pub fn run(&self, duration: Duration) -> Result<()> {
        let end = Instant::now() + duration;
        for path in SCRAPED.iter().cycle().take_while(|_| Instant::now() < end) {
            let begin = Instant::now();
            for n in 0..LEASES {
                let renewal = json!({"spec": {"renewTime": format!("{:.6}", jiff::Timestamp::now())}});
                self.0(Method::PATCH, &format!("{LEASE_PATH}/operator{n}"), renewal.to_string())?;
            }
            if begin.elapsed() > RENEW_DEADLINE {
                return Err(Error::format("a Lease was lost", format!("the renewals took {:.0?}", begin.elapsed())));
            }
            self.0(Method::GET, &format!("/api/v1/nodes/n1/proxy{path}"), String::new())?;
            thread::sleep(RENEW_PERIOD.saturating_sub(begin.elapsed()));
        }
        wait::until_true("the load's Pods to be Ready", RENEW_PERIOD, || self.ready_pods() == Some(SERVERS))
    }
}

/// The schema of an object with `count` equal fields.
fn fields(count: usize, schema: &Value) -> Value {
    let properties: Value = (0..count).map(|n| (format!("field{n}"), schema.clone())).collect();
    json!({"type": "object", "properties": properties})
}
