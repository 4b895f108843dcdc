//! More API requests than the members can serve, as from a controller in a tight loop.
//!
//! The client is a ServiceAccount that may list Pods and patch one ConfigMap. Its requests are small, so the members
//! do far more work than this process. It obeys `Retry-After`, and raises its concurrency until a member sheds.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use futures::future::join_all;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, StatusCode, body::Bytes, header};
use serde_json::{Value, json};
use tokio::{sync::oneshot, task::JoinSet, time::sleep};
use trellis_proto::{client::ClusterContext, patience::stretched};

use crate::{
    Result,
    base::{
        concurrency::{local_runtime, lock},
        http::{Failure, rest::Client},
    },
    client::Api,
};

const NAME: &str = "trellis-chaos-overload";
const NAMESPACE: &str = "kube-system";
const RBAC: &str = "rbac.authorization.k8s.io";
/// Longer than any fault. Deleting the ServiceAccount ends it earlier.
const TOKEN_LIFETIME: Duration = Duration::from_secs(2 * 3600);
/// Requests in flight to one member, at first and at most.
const MIN_CONCURRENCY: usize = 256;
const MAX_CONCURRENCY: usize = 2048;
/// Longer than a member lets excess requests wait.
const RAMP_PERIOD: Duration = Duration::from_millis(1500);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// Parsing and merging them is what a dry run costs.
const MANIFEST_KEYS: usize = 200;

/// How one member has answered.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// With success.
    pub served: u64,
    /// With 429 and `Retry-After`.
    pub shed: u64,
    /// Any other response, or none.
    pub failed: u64,
    /// Why the latest of those failed.
    pub last_failure: String,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "served {} requests and refused {} with 429", self.served, self.shed)?;
        if self.failed > 0 {
            write!(f, " ({} failed; the last: {})", self.failed, self.last_failure)?;
        }
        Ok(())
    }
}

/// The flood's identity, and the objects that make it up.
pub struct Account {
    token: String,
}

impl Account {
    /// Creates the objects, or takes over those of an earlier flood.
    pub fn create(api: &Api) -> Result<Self> {
        objects().iter().try_for_each(|object| api.apply(object))?;
        Ok(Self { token: api.service_account_token(NAMESPACE, NAME, TOKEN_LIFETIME)? })
    }

    /// Succeeds if there is nothing to delete.
    pub fn delete(api: &Api) -> Result<()> {
        objects().iter().rev().try_for_each(|object| {
            let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
            api.delete(object["kind"].as_str().unwrap_or_default(), namespace, NAME, None)
        })
    }
}

fn objects() -> [Value; 4] {
    let (namespaced, rbac) = (json!({"name": NAME, "namespace": NAMESPACE}), format!("{RBAC}/v1"));
    [
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": namespaced}),
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": namespaced}),
        json!({"apiVersion": rbac, "kind": "ClusterRole", "metadata": {"name": NAME}, "rules": [
            {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]},
            {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": [NAME], "verbs": ["patch"]},
        ]}),
        json!({"apiVersion": rbac, "kind": "ClusterRoleBinding", "metadata": {"name": NAME},
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": NAME},
            "subjects": [{"kind": "ServiceAccount", "namespace": NAMESPACE, "name": NAME}]}),
    ]
}

/// A running flood. Dropping it closes its connections.
pub struct Flood {
    targets: BTreeMap<String, Arc<Target>>,
    running: Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

impl Flood {
    /// `endpoints` are by member name. Only the CA of `context` is used.
    pub fn start(context: &ClusterContext, account: &Account, endpoints: BTreeMap<String, String>) -> Result<Self> {
        let keys: String = (0..MANIFEST_KEYS).map(|key| format!("  key-{key}: value\n")).collect();
        let manifest =
            Bytes::from(format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {NAME}\ndata:\n{keys}"));
        let target = |endpoint| Target {
            endpoint,
            ca: context.ca.clone(),
            authorization: format!("Bearer {}", account.token),
            manifest: manifest.clone(),
            tally: Mutex::default(),
        };
        let targets: BTreeMap<_, _> = endpoints.into_iter().map(|(name, at)| (name, Arc::new(target(at)))).collect();
        let floods = join_all(targets.values().cloned().map(Target::flood));
        let runtime = local_runtime()?;
        let (stop, stopped) = oneshot::channel();
        let thread = thread::spawn(move || drop(runtime.block_on(futures::future::select(stopped, floods))));
        Ok(Self { targets, running: Some((stop, thread)) })
    }

    /// By member name.
    #[must_use]
    pub fn tallies(&self) -> BTreeMap<String, Tally> {
        self.targets.iter().map(|(name, target)| (name.clone(), lock(&target.tally).clone())).collect()
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// One member.
struct Target {
    endpoint: String,
    ca: String,
    authorization: String,
    manifest: Bytes,
    tally: Mutex<Tally>,
}

impl Target {
    async fn fail(&self, why: impl fmt::Display) {
        {
            let mut tally = lock(&self.tally);
            tally.failed += 1;
            tally.last_failure = why.to_string();
        }
        sleep(PAUSE_AFTER_FAILURE).await;
    }

    /// Never returns. It reconnects, since another fault may stop the member.
    async fn flood(self: Arc<Self>) {
        loop {
            let failure = match Client::connect_without_certificate(&self.ca, &self.endpoint).await {
                Ok(client) => self.ramp_up(&client).await,
                Err(failure) => failure,
            };
            self.fail(failure).await;
        }
    }

    /// Returns when the connection fails.
    async fn ramp_up(self: &Arc<Self>, client: &Client) -> Failure {
        let mut workers = JoinSet::new();
        let mut shed_before = None;
        loop {
            let shed = lock(&self.tally).shed;
            if shed_before.replace(shed).is_none_or(|before| before == shed) {
                for number in workers.len()..(2 * workers.len()).clamp(MIN_CONCURRENCY, MAX_CONCURRENCY) {
                    workers.spawn(Arc::clone(self).work(client.clone(), number));
                }
            }
            if let Ok(Some(ended)) = tokio::time::timeout(stretched(RAMP_PERIOD), workers.join_next()).await {
                return ended.unwrap_or_else(Failure::from);
            }
        }
    }

    async fn work(self: Arc<Self>, client: Client, mut number: usize) -> Failure {
        loop {
            number += 1;
            if let Err(failure) = self.send(&client, number).await {
                return failure;
            }
        }
    }

    async fn send(&self, client: &Client, number: usize) -> Result<(), Failure> {
        let (head, body) = client.request(0, self.request(number)?).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        let retry_after = head.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        match (head.status, retry_after) {
            (StatusCode::OK, _) => lock(&self.tally).served += 1,
            (StatusCode::TOO_MANY_REQUESTS, Some(seconds)) => {
                lock(&self.tally).shed += 1;
                sleep(Duration::from_secs(seconds)).await;
            }
            (status, _) => self.fail(format!("{status}: {:.200}", String::from_utf8_lossy(&body))).await,
        }
        Ok(())
    }

    /// Of eight requests, one is a write, three are lists and four are dry runs.
    fn request(&self, number: usize) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
        let start = |method, path: &str| Client::build(method, path).header(header::AUTHORIZATION, &self.authorization);
        let config_map = format!("/api/v1/namespaces/{NAMESPACE}/configmaps/{NAME}");
        match number % 8 {
            0 => start(Method::PATCH, &config_map)
                .header(header::CONTENT_TYPE, "application/merge-patch+json")
                .body(json!({"data": {"request": number.to_string()}}).to_string().into()),
            1..=3 => start(Method::GET, "/api/v1/pods")
                .header(header::ACCEPT, "application/json;as=Table;v=v1;g=meta.k8s.io")
                .body(Full::default()),
            _ => start(Method::PATCH, &format!("{config_map}?dryRun=All&fieldManager={NAME}"))
                .header(header::CONTENT_TYPE, "application/apply-patch+yaml")
                .body(self.manifest.clone().into()),
        }
    }
}
