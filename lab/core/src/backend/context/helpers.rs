//! The privileged DaemonSet through which a test reaches the nodes of a cluster.
//!
//! ```text
//! test ── tunnel ── kubectl exec -i ══ session ── chaos-client      janitor
//!         sends heartbeats             ends the client without them  undoes what killed clients have left
//! ```
//! The image only supplies a shell. This program is streamed into a volume in memory.

#[path = "helper_api.rs"]
pub mod api;
#[path = "helper_grant.rs"]
pub mod grant;
#[path = "helper_node.rs"]
pub mod node;
#[path = "helper_program.rs"]
mod program;
#[path = "helper_tunnel.rs"]
pub mod tunnel;

use std::{
    collections::BTreeMap,
    process::Command,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trellis_model::{
    Resource,
    k8s_openapi::api::{
        apps::v1::DaemonSet,
        core::v1::{ContainerState, Event, Node, Pod},
    },
};
use trellis_proto::patience::{self, stretched};

use crate::{
    Error, Result,
    base::concurrency::{in_parallel, lock},
    client::{Kubectl, decode},
    cluster::up,
};

/// This variant has a static `/bin/busybox`, which the data clients copy into other images.
pub(crate) const DEFAULT_IMAGE: &str = "docker.io/library/busybox:1.37-musl";
/// The DaemonSet's name.
pub const NAME: &str = "trellis-chaos-helper";
/// On the DaemonSet and its Pods. The value differs for each test.
pub const LABEL: &str = "trellis.dev/chaos-helper";
const CONTAINER: &str = "helper";
const VOLUME: &str = "program";
/// Includes the pull of the image.
const START_LIMIT: Duration = Duration::from_secs(120);
const UPLOAD_LIMIT: Duration = Duration::from_secs(300);
const POLL_PERIOD: Duration = Duration::from_millis(300);
const CONCURRENT_UPLOADS: usize = 4;
/// A container that waits for one of these reasons will not start soon.
const FATAL_REASONS: [&str; 4] = ["ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "CrashLoopBackOff"];

/// The container's main process. The scripts run in the volume.
const MAIN_SCRIPT: &str = "while :; do
  rm -f ready
  if [ -d bin ]; then sh bin/run janitor </dev/null >janitor.log 2>&1; fi
  sleep 0.5
done";
/// The upload of a killed tunnel may still be running.
const UPLOAD_SCRIPT: &str = r#"set -e
trap 'rm -rf "new-$$"' EXIT
mkdir "new-$$"
tar -xzf - -C "new-$$"
mv "new-$$/bin" . 2>/dev/null || [ -d bin ]
tries=0
until [ -e ready ]; do
  if [ -s janitor.log ] || [ $((tries += 1)) -gt 600 ]; then cat janitor.log >&2; exit 1; fi
  sleep 0.1
done"#;

/// The helper Pods of one test.
#[derive(Debug)]
pub(crate) struct Helpers {
    access: Access,
    image: String,
    nodes: Vec<String>,
    /// By node, as of the installation.
    pods: Mutex<BTreeMap<String, String>>,
}

impl Helpers {
    /// The namespace must admit privileged Pods.
    #[must_use]
    pub fn new(kubectl: &Kubectl, namespace: &str, image: &str, nodes: &[String]) -> Self {
        let access = Access {
            context: kubectl.context().to_owned(),
            namespace: namespace.to_owned(),
            token: format!("{:08x}", rand::random::<u32>()),
        };
        Self { access, image: image.to_owned(), nodes: nodes.to_vec(), pods: Mutex::default() }
    }

    /// The DaemonSet. It requests no resources and has no priority, so it displaces no Pod.
    #[must_use]
    pub fn manifest(&self) -> Value {
        let labels = json!({LABEL: self.access.token});
        let term = |node| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        let terms: Vec<Value> = self.nodes.iter().map(term).collect();
        let container = json!({
            "name": CONTAINER, "image": self.image, "imagePullPolicy": "IfNotPresent",
            "command": ["/bin/busybox", "sh", "-c", MAIN_SCRIPT], "workingDir": "/trellis-chaos",
            "env": [
                {"name": node::POD_UID_VARIABLE, "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}},
                {"name": "TRELLIS_PATIENCE", "value": patience::factor().to_string()},
            ],
            "securityContext": {"privileged": true, "runAsUser": 0},
            "volumeMounts": [
                {"name": VOLUME, "mountPath": "/trellis-chaos"},
                {"name": "api", "mountPath": api::CREDENTIALS, "readOnly": true},
            ],
        });
        let sources = json!([{"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "kube-root-ca.crt"}}]);
        let volumes = json!([
            {"name": VOLUME, "emptyDir": {"medium": "Memory"}},
            {"name": "api", "projected": {"sources": sources}},
        ]);
        let spec = json!({
            "containers": [container], "volumes": volumes,
            "hostPID": true, "hostNetwork": true, "automountServiceAccountToken": false, "enableServiceLinks": false,
            "terminationGracePeriodSeconds": 1, "tolerations": [{"operator": "Exists"}],
            "nodeSelector": {"trellis.dev/chaos": "allowed"},
            "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}},
        });
        json!({
            "apiVersion": "apps/v1", "kind": "DaemonSet",
            "metadata": {"name": NAME, "namespace": self.access.namespace, "labels": labels},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}},
        })
    }

    /// Fails unless this program can run on every node.
    pub(crate) fn check_nodes(&self) -> Result<()> {
        for node in self.access.kubectl()?.list::<Node>("", "")? {
            let Some(name) = node.metadata.name.filter(|name| self.nodes.contains(name)) else { continue };
            let info = node.status.and_then(|status| status.node_info).unwrap_or_default();
            program::check_platform(&name, &format!("{}/{}", info.operating_system, info.architecture))?;
        }
        Ok(())
    }

    /// Replaces the helpers of an earlier test, and returns when every node can run a client.
    pub fn install(&self) -> Result<()> {
        self.check_nodes()?;
        self.remove()?;
        let kubectl = self.access.kubectl()?;
        let rules = [
            grant::rule(&["get"], Resource::Lease, &[super::LEASE.to_owned()]),
            grant::rule(&["list", "delete"], Resource::ConfigMap, &[]),
        ];
        grant::create(&kubectl, &self.access.namespace, &format!("{NAME}-{}", self.access.token), &rules)?;
        kubectl.create(decode::<DaemonSet>(&self.manifest())?)?;
        let archive = program::archive()?;
        let pods = self.wait_for_pods()?;
        for batch in Vec::from_iter(&pods).chunks(CONCURRENT_UPLOADS) {
            in_parallel(batch, |(node, pod)| self.access.upload(node, pod, &archive))?;
        }
        *lock(&self.pods) = pods;
        Ok(())
    }

    /// Runs `trellis-lab chaos-client` on the node. The command still works after the node's Pod is replaced.
    pub fn client_command(&self, node: &str) -> Result<Command> {
        let Some(pod) = lock(&self.pods).get(node).cloned() else {
            let how = "helpers run only on Nodes that had the label trellis.dev/chaos=allowed at the start";
            return Err(Error::lacking(format!("node {node} has no helper"), how));
        };
        tunnel::Target { access: self.access.clone(), node: node.to_owned(), pod }.command()
    }

    /// Deletes the helpers of any test, which ends their faults. It does not wait for the Pods.
    pub fn remove(&self) -> Result<()> {
        self.access.kubectl()?.delete::<DaemonSet>(&self.access.namespace, NAME, None)
    }

    fn wait_for_pods(&self) -> Result<BTreeMap<String, String>> {
        let deadline = Instant::now() + stretched(START_LIMIT);
        loop {
            let pods = self.access.pods()?;
            if let Some((node, pod)) = pods.iter().find(|(_, pod)| FATAL_REASONS.contains(&pod.reason.as_str())) {
                let what = format!("the helper on {node} cannot start from image {} ({})", self.image, pod.reason);
                return Err(Error::lacking(what, "name a busybox image that the nodes can pull with --helper-image"));
            }
            let Some(node) = self.nodes.iter().find(|node| !pods.get(*node).is_some_and(|pod| pod.is_running)) else {
                return Ok(pods.into_iter().map(|(node, pod)| (node, pod.name)).collect());
            };
            if Instant::now() >= deadline {
                let last = self.latest_warning().unwrap_or_else(|| "it is not running".to_owned());
                return Err(Error::deadline(format!("the helper Pod on {node}"), stretched(START_LIMIT), last));
            }
            thread::sleep(POLL_PERIOD);
        }
    }

    fn latest_warning(&self) -> Option<String> {
        let events = self.access.kubectl().ok()?.list::<Event>(&self.access.namespace, "").ok()?;
        events.into_iter().rfind(|event| event.type_.as_deref() == Some("Warning"))?.message
    }
}

struct PodStatus {
    name: String,
    is_running: bool,
    /// Why its container is waiting, or empty.
    reason: String,
}

/// What another process needs to reach the helpers.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Access {
    context: String,
    namespace: String,
    token: String,
}

impl Access {
    fn kubectl(&self) -> Result<Kubectl> {
        Kubectl::new(&self.context)
    }

    fn shell(&self, pod: &str, script: &str) -> Result<Command> {
        Ok(self.kubectl()?.exec(&self.namespace, pod, &["/bin/busybox", "sh", "-c", script, "sh"]))
    }

    /// By node, without those that are terminating.
    fn pods(&self) -> Result<BTreeMap<String, PodStatus>> {
        let status = |pod: Pod| {
            let container = pod.status?.container_statuses?.into_iter().find(|status| status.name == CONTAINER)?;
            let ContainerState { running, waiting, .. } = container.state?;
            let reason = waiting.and_then(|waiting| waiting.reason).unwrap_or_default();
            Some((pod.spec?.node_name?, PodStatus { name: pod.metadata.name?, is_running: running.is_some(), reason }))
        };
        let pods = self.kubectl()?.list::<Pod>(&self.namespace, &format!("{LABEL}={}", self.token))?;
        Ok(pods.into_iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()).filter_map(status).collect())
    }

    fn running_pod(&self, node: &str) -> Result<String> {
        match self.pods()?.remove(node) {
            Some(pod) if pod.is_running => Ok(pod.name),
            _ => Err(Error::Format { what: format!("node {node}"), why: "its helper Pod is not running".to_owned() }),
        }
    }

    fn upload(&self, node: &str, pod: &str, archive: &[u8]) -> Result<()> {
        let output = Kubectl::output(self.shell(pod, UPLOAD_SCRIPT)?, archive, stretched(UPLOAD_LIMIT))?;
        up::succeeded(&format!("the start of the helper on {node}"), &output)
    }
}
