//! Decides whether this node may run a new Pod. The scheduler cannot, for a Pod that names its node.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use trellis_client::node::objects;
use trellis_model::node_affinity;
use trellis_model::pod_resources::effective_spec;
use trellis_model::pod_security::is_safe_sysctl;
use trellis_model::resources::{Amounts, is_finished, pod_requests};
use trellis_model::settings::ALLOW_UNSAFE_SYSCTLS;
use trellis_model::validate::dotted_sysctl;
use trellis_proto::api::ListSettingsRequest;
use trellis_proto::api::cluster_settings_client::ClusterSettingsClient;
use trellis_proto::client::Connection;

use crate::pressure::thresholds::is_critical;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why a Pod may not run here.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error(
        "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports; host port {port} is \
         used by Pod {holder}"
    )]
    PortInUse { port: i32, holder: String },
    #[error("Node didn't have enough resource: cpu, requested: {requested}, used: {used}, capacity: {capacity}")]
    Cpu { requested: i64, used: i64, capacity: i64 },
    #[error("Node didn't have enough resource: memory, requested: {requested}, used: {used}, capacity: {capacity}")]
    Memory { requested: i64, used: i64, capacity: i64 },
    #[error("Failed to admit pod as the OS field doesn't match node OS; spec.os.name is {0:?}")]
    OperatingSystem(String),
    #[error("forbidden sysctl: {0:?} not allowlisted; see the node agent's --allowed-unsafe-sysctls")]
    Sysctl(String),
}

impl Rejection {
    /// The Pod's `status.reason`, as the kubelet names it.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::PortInUse { .. } => "NodePorts",
            Self::Cpu { .. } => "OutOfcpu",
            Self::Memory { .. } => "OutOfmemory",
            Self::OperatingSystem(_) => "PodOSNotSupported",
            Self::Sysctl(_) => "SysctlForbidden",
        }
    }
}

/// The node's rules, and the host ports and requests of the Pods that it has admitted.
#[derive(Debug, Default)]
pub struct Admission {
    /// Names, or prefixes that end in `*`.
    allowed_sysctls: Vec<String>,
    holders: Mutex<HashMap<String, Holder>>,
    /// By UID.
    requests: Mutex<HashMap<String, Amounts>>,
}

#[derive(Debug)]
struct Holder {
    name: String,
    ports: Vec<HostPort>,
}

#[derive(Debug)]
struct HostPort {
    number: i32,
    protocol: String,
    /// `None` stands for all of the node's addresses.
    address: Option<IpAddr>,
}

impl Admission {
    pub(crate) fn new(allowed_sysctls: &[String]) -> Self {
        Self { allowed_sysctls: allowed_sysctls.iter().map(|name| dotted_sysctl(name)).collect(), ..Self::default() }
    }

    /// Admits a Pod and reserves what it needs. Waits for the control plane if the decision depends on it.
    pub(crate) async fn admit(&self, conn: &Connection, pod: &Pod, allocatable: &Amounts) -> Result<(), Rejection> {
        let Some(spec) = &pod.spec else { return Ok(()) };
        if let Some(os) = spec.os.as_ref().filter(|os| os.name != "linux") {
            return Err(Rejection::OperatingSystem(os.name.clone()));
        }
        if let Some(name) = self.unsafe_sysctl(spec)
            && !cluster_allows_unsafe_sysctls(conn).await
        {
            return Err(Rejection::Sysctl(name));
        }
        if self.reserve_requests(pod, allocatable).is_err() {
            // After a partition or a restore, the node hears of new Pods before it learns which ones are gone.
            self.refresh_requests(&pods_on(conn, spec.node_name.as_deref().unwrap_or_default()).await);
            self.reserve_requests(pod, allocatable)?;
        }
        self.reserve_ports(pod).inspect_err(|_| self.release_requests(uid(pod)))
    }

    /// Records the ports and requests of a Pod that an earlier agent admitted.
    pub(crate) fn restore(&self, pod: &Pod) {
        self.holders().extend(holder(pod));
        self.requests().insert(uid(pod).to_owned(), counted_requests(pod));
    }

    /// Frees the ports and requests of a Pod that has stopped for good.
    pub(crate) fn release(&self, uid: &str) {
        self.holders().remove(uid);
        self.release_requests(uid);
    }

    /// Follows the resize or deletion of an admitted Pod.
    pub(crate) fn update_requests(&self, pod: &Pod) {
        if let Some(reserved) = self.requests().get_mut(uid(pod)) {
            *reserved = counted_requests(pod);
        }
    }

    pub(crate) fn release_requests(&self, uid: &str) {
        self.requests().remove(uid);
    }

    /// `current` are all Pods that the control plane has on this node.
    fn refresh_requests(&self, current: &[Pod]) {
        for (admitted, reserved) in self.requests().iter_mut() {
            *reserved = current.iter().find(|pod| uid(pod) == admitted).map(counted_requests).unwrap_or_default();
        }
    }

    fn reserve_requests(&self, pod: &Pod, allocatable: &Amounts) -> Result<(), Rejection> {
        let wanted = counted_requests(pod);
        let mut requests = self.requests();
        if !is_critical(pod) {
            let mut used = Amounts::default();
            requests.values().for_each(|other| used.add(other));
            let free = allocatable.cpu_milli.saturating_sub(used.cpu_milli).max(0);
            if wanted.cpu_milli > free {
                let [requested, used, capacity] = [&wanted, &used, allocatable].map(|amounts| amounts.cpu_milli);
                return Err(Rejection::Cpu { requested, used, capacity });
            }
            let free = allocatable.memory_bytes.saturating_sub(used.memory_bytes).max(0);
            if wanted.memory_bytes > free {
                let [requested, used, capacity] = [&wanted, &used, allocatable].map(|amounts| amounts.memory_bytes);
                return Err(Rejection::Memory { requested, used, capacity });
            }
        }
        requests.insert(uid(pod).to_owned(), wanted);
        Ok(())
    }

    fn requests(&self) -> MutexGuard<'_, HashMap<String, Amounts>> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unsafe_sysctl(&self, spec: &PodSpec) -> Option<String> {
        let is_allowed = |name: &String| {
            let matches =
                |pattern: &String| pattern.strip_suffix('*').map_or(pattern == name, |head| name.starts_with(head));
            is_safe_sysctl(name) || self.allowed_sysctls.iter().any(matches)
        };
        let sysctls = spec.security_context.as_ref()?.sysctls.as_ref()?;
        sysctls.iter().map(|sysctl| dotted_sysctl(&sysctl.name)).find(|name| !is_allowed(name))
    }

    fn reserve_ports(&self, pod: &Pod) -> Result<(), Rejection> {
        let Some((uid, new)) = holder(pod) else { return Ok(()) };
        let mut holders = self.holders();
        for other in holders.values() {
            if let Some(port) = new.ports.iter().find(|port| other.ports.iter().any(|held| held.overlaps(port))) {
                return Err(Rejection::PortInUse { port: port.number, holder: other.name.clone() });
            }
        }
        holders.insert(uid, new);
        Ok(())
    }

    fn holders(&self) -> MutexGuard<'_, HashMap<String, Holder>> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HostPort {
    fn overlaps(&self, other: &Self) -> bool {
        let same_address = self.address.zip(other.address).is_none_or(|(a, b)| a == b);
        self.number == other.number && self.protocol == other.protocol && same_address
    }
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Never more than the scheduler counts, or the node would reject Pods that were placed correctly.
fn counted_requests(pod: &Pod) -> Amounts {
    let is_leaving = pod.metadata.deletion_timestamp.is_some() || is_finished(pod);
    effective_spec(pod).as_deref().filter(|_| !is_leaving).map(pod_requests).unwrap_or_default()
}

/// The UID and host ports of a Pod that has any.
fn holder(pod: &Pod) -> Option<(String, Holder)> {
    let spec = pod.spec.as_ref()?;
    let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let mut ports = Vec::new();
    for port in spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten()) {
        let Some(number) = port.host_port.filter(|number| *number > 0) else { continue };
        let address = port.host_ip.as_deref().and_then(|text| text.parse::<IpAddr>().ok());
        let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
        ports.push(HostPort { number, protocol, address: address.filter(|address| !address.is_unspecified()) });
    }
    let meta = &pod.metadata;
    let name = format!("{}/{}", meta.namespace.as_deref()?, meta.name.as_deref()?);
    (!ports.is_empty()).then_some((meta.uid.clone()?, Holder { name, ports }))
}

/// A control plane that lacks the setting allows them.
async fn cluster_allows_unsafe_sysctls(conn: &Connection) -> bool {
    loop {
        let list =
            |channel| async move { ClusterSettingsClient::new(channel).list(ListSettingsRequest::default()).await };
        match conn.call(list).await {
            Ok(reply) => {
                let mut settings = reply.into_inner().settings.into_iter();
                return !settings.any(|setting| setting.name == ALLOW_UNSAFE_SYSCTLS.name && setting.value == "false");
            }
            Err(status) => tracing::warn!(error = status.message(), "cannot read the cluster settings; will retry"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn pods_on(conn: &Connection, node: &str) -> Vec<Pod> {
    loop {
        match objects::<Pod>(conn, "").fields(&format!("spec.nodeName={node}")).list().await {
            Ok(pods) => return pods.items,
            Err(error) => tracing::warn!(%error, "cannot list the node's Pods; will retry"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Why the kubelet would reject a Pod that runs here all the same. Only one that names its node can have this fault.
pub(crate) async fn affinity_warning(conn: &Connection, pod: &Pod, node_name: &str) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    if spec.node_selector.is_none() && node_affinity::required(spec).is_none() {
        return None;
    }
    let node = objects::<Node>(conn, "").get(node_name).await.ok()?;
    let matches = node_affinity::matches(spec, node_name, &node.metadata.labels.unwrap_or_default());
    let text = "The node does not match the Pod's nodeSelector or node affinity. Kubernetes would reject the Pod.";
    (!matches).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn pod(name: &str, port: Value) -> Pod {
        let spec = json!({"containers": [{"name": "c", "ports": [port]}]});
        let pod = json!({"metadata": {"namespace": "default", "name": name, "uid": name}, "spec": spec});
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn a_host_port_has_one_holder() {
        let admission = Admission::default();
        let on =
            |ip: &str, protocol: &str| json!({"containerPort": 1, "hostPort": 80, "hostIP": ip, "protocol": protocol});
        admission.restore(&pod("a", on("127.0.0.1", "TCP")));
        assert_eq!(admission.reserve_ports(&pod("udp", on("", "UDP"))), Ok(()));
        assert_eq!(admission.reserve_ports(&pod("b", on("10.0.0.1", "TCP"))), Ok(()));
        admission.release("b");
        let everywhere = pod("c", on("0.0.0.0", "TCP"));
        let in_use = Rejection::PortInUse { port: 80, holder: "default/a".into() };
        assert_eq!(admission.reserve_ports(&everywhere), Err(in_use));
        admission.release("a");
        assert_eq!(admission.reserve_ports(&everywhere), Ok(()));
    }

    #[test]
    fn requests_must_fit_with_those_of_admitted_pods() {
        let requesting = |uid: &str, cpu: &str, memory: &str| -> Pod {
            let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu, "memory": memory}}});
            serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": {"containers": [container]}})).unwrap()
        };
        let admission = Admission::default();
        let node = Amounts { cpu_milli: 2000, memory_bytes: 2 << 30, ..Amounts::default() };
        let admit = |pod: &Pod| admission.reserve_requests(pod, &node).map_err(|rejection| rejection.reason());
        admission.restore(&requesting("a", "1500m", "1Gi"));
        assert_eq!(admit(&requesting("b", "1", "1Gi")), Err("OutOfcpu"));
        assert_eq!(admit(&requesting("b", "500m", "2Gi")), Err("OutOfmemory"));
        admission.update_requests(&requesting("a", "1", "1Gi"));
        assert_eq!(admit(&requesting("b", "1", "1Gi")), Ok(()));
        admission.release("a");
        assert_eq!(admit(&requesting("c", "1", "1Gi")), Ok(()));
        let replacement = requesting("b2", "1", "1Gi");
        assert_eq!(admit(&replacement), Err("OutOfcpu"));
        admission.refresh_requests(&[requesting("c", "1", "1Gi"), replacement.clone()]);
        assert_eq!(admit(&replacement), Ok(()), "b is gone");

        let mut critical = requesting("d", "1", "1Gi");
        critical.spec.as_mut().unwrap().priority = Some(2_000_000_000);
        assert_eq!([&critical, &requesting("f", "0", "0")].map(admit), [Ok(()); 2]);
    }

    #[test]
    fn unsafe_sysctls_need_the_nodes_permission() {
        let admission = Admission::new(&["kernel.msg*".into(), "net/core/somaxconn".into()]);
        for (name, allowed) in [
            ("net.ipv4.tcp_syncookies", true),
            ("kernel.msgmax", true),
            ("net.core.somaxconn", true),
            ("net.core.somaxconn2", false),
            ("kernel/sem", false),
        ] {
            let spec = json!({"containers": [], "securityContext": {"sysctls": [{"name": name, "value": "1"}]}});
            assert_eq!(admission.unsafe_sysctl(&serde_json::from_value(spec).unwrap()).is_none(), allowed, "{name}");
        }
    }
}
