//! The test's own Pods. They report that they run, and whether they reach a server that a NetworkPolicy protects.
//!
//! | Workload | Purpose |
//! |---|---|
//! | StatefulSet `forbidden` | Identities that must not be replaced while their node is lost; denied by the policy |
//! | StatefulSet `allowed` | Identities that fail over with `trellis.dev/fence-after`; admitted by the policy |
//! | Deployment `protected` | The server, which is replaced, with a new address, when its node fails |

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use serde_json::{Value, json};
use trellis_model::{
    Typed,
    k8s_openapi::api::{
        apps::v1::{Deployment, StatefulSet},
        core::v1::Service,
        networking::v1::NetworkPolicy,
    },
};
use trellis_proto::patience::{factor, stretched};

use super::{activity::Activity, identity, policy};
pub(crate) use crate::objects::CANARY_NAMESPACE as NAMESPACE;
use crate::{
    Result,
    client::REPORT_PORT,
    clock::Seconds,
    cluster::{Client, decode},
    objects,
    workload::web,
};

const FORBIDDEN: &str = "forbidden";
const ALLOWED: &str = "allowed";
const REPLICAS: usize = 2;
const HEARTBEAT_PERIOD: Duration = Duration::from_millis(250);
const FENCE_AFTER: Duration = Duration::from_secs(5);

const SCRIPT: &str = r#"trap 'exit 0' TERM
set -f
say() { echo "$1 $POD_NAME $POD_UID"; }
beat() { while say alive; do sleep "$PERIOD"; done; }
probe() {
  while :; do
    for server in $SERVERS; do
      if timeout "$TIMEOUT" wget -q -O /dev/null "http://$server/" 2>/dev/null; then r=reached; else r=blocked; fi
      say $r || return
      sleep "$TIMEOUT"
    done
  done
}
while :; do { beat & probe; } | nc "$NODE_IP" "$PORT"; sleep "$PERIOD"; done 2>/dev/null &
wait
"#;

/// One report of a Pod.
#[derive(Clone, Debug)]
pub(crate) struct Sighting {
    pub at: Seconds,
    pub node: String,
    pub uid: String,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Reports {
    /// By Pod name, in the order of arrival.
    pub heartbeats: BTreeMap<String, Vec<Sighting>>,
    /// Connections of Pods that the policy denies.
    pub forbidden_blocked: Vec<Seconds>,
    pub forbidden_reached: Vec<(String, Sighting)>,
    /// Connections of Pods that the policy admits.
    pub allowed_reached: Vec<Seconds>,
}

impl Reports {
    pub fn add(&mut self, node: &str, line: &str, at: Seconds) {
        let [what, pod, uid] = line.split(' ').collect::<Vec<_>>()[..] else { return };
        let sighting = Sighting { at, node: node.to_owned(), uid: uid.to_owned() };
        match (what, pod.starts_with(FORBIDDEN)) {
            ("alive", _) => self.heartbeats.entry(pod.to_owned()).or_default().push(sighting),
            ("blocked", true) => self.forbidden_blocked.push(at),
            ("reached", true) => self.forbidden_reached.push((pod.to_owned(), sighting)),
            ("reached", false) => self.allowed_reached.push(at),
            _ => {}
        }
    }

    pub fn activity(&self) -> Vec<Activity> {
        let mut forbidden = self.forbidden_blocked.clone();
        forbidden.extend(self.forbidden_reached.iter().map(|(_, sighting)| sighting.at));
        let connections = |what: &str, times| Activity { check: policy::NAME, what: what.to_owned(), times };
        let mut all = vec![
            connections("attempt at a forbidden connection", forbidden),
            connections("admitted connection", self.allowed_reached.clone()),
        ];
        for (pod, sightings) in &self.heartbeats {
            let times = sightings.iter().map(|sighting| sighting.at).collect();
            all.push(Activity { check: identity::NAME, what: format!("heartbeat of Pod {NAMESPACE}/{pod}"), times });
        }
        all
    }

    /// Succeeds once the reports show that the checks can observe something.
    pub fn working(&self) -> Result<(), String> {
        if self.heartbeats.len() < 2 * REPLICAS {
            let reporting = self.heartbeats.len();
            return Err(format!(
                "{reporting} of {} Pods in {NAMESPACE} reach port {REPORT_PORT} of their node",
                2 * REPLICAS
            ));
        }
        if self.allowed_reached.is_empty() {
            Err(format!("no Pod in {NAMESPACE} reaches the test's server"))
        } else {
            Ok(())
        }
    }
}

/// Creates the Pods. The namespace must exist.
pub(crate) fn deploy(api: &Client) -> Result<()> {
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "protected"},
        "spec": {"podSelector": {"matchLabels": {"app": "protected"}}, "policyTypes": ["Ingress"],
            "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": ALLOWED}}}]}]},
    });
    apply(api, decode::<NetworkPolicy>(&policy)?)?;
    let mut service: Service = decode(&web::service("protected"))?;
    // A new Pod then receives connections from its first moment.
    service.spec.get_or_insert_default().publish_not_ready_addresses = Some(true);
    // In a dual-stack cluster, the policy is tested over both families.
    service.spec.get_or_insert_default().ip_family_policy = Some("PreferDualStack".to_owned());
    apply(api, service)?;
    apply(api, decode::<Deployment>(&web::deployment("protected", 2))?)?;
    let service = api.get::<Service>(NAMESPACE, "protected")?.unwrap_or_default();
    let addresses =
        objects::cluster_ips(&service).into_iter().map(|address| SocketAddr::new(address, web::SERVICE_PORT));
    let servers = Vec::from_iter(addresses.map(|address| address.to_string())).join(" ");
    apply(api, stateful_set(FORBIDDEN, &servers, &json!({}))?)?;
    let fence = json!({"trellis.dev/fence-after": format!("{}s", stretched(FENCE_AFTER).as_secs())});
    apply(api, stateful_set(ALLOWED, &servers, &fence)?)
}

fn apply(api: &Client, mut object: impl Typed) -> Result<()> {
    object.meta_mut().namespace = Some(NAMESPACE.to_owned());
    api.apply(object)
}

fn stateful_set(name: &str, servers: &str, annotations: &Value) -> Result<StatefulSet> {
    let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    let value = |name: &str, value: String| json!({"name": name, "value": value});
    let env = [
        field("POD_NAME", "metadata.name"),
        field("POD_UID", "metadata.uid"),
        field("NODE_IP", "status.hostIP"),
        value("PORT", REPORT_PORT.to_string()),
        value("SERVERS", servers.to_owned()),
        value("PERIOD", stretched(HEARTBEAT_PERIOD).as_secs_f64().to_string()),
        value("TIMEOUT", factor().to_string()),
    ];
    decode(&json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name},
        "spec": {
            "replicas": REPLICAS, "serviceName": name, "podManagementPolicy": "Parallel",
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}, "annotations": annotations},
                "spec": {"terminationGracePeriodSeconds": 1, "containers": [{
                    "name": "canary", "image": web::IMAGE, "imagePullPolicy": "IfNotPresent",
                    "command": ["sh", "-c", SCRIPT], "env": env,
                }]},
            },
        },
    }))
}
