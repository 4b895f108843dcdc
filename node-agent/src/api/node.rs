//! This machine's Node object: made if it is not there, its labels and taints from the node's
//! configuration, its status kept true: written when it changes and every 5 minutes.
use super::{ApiError, node_ipv6, renew::validity_annotation};
use crate::evidence::node_architecture;
use crate::pressure::Pressure;
use crate::pressure::thresholds::{Condition, Conditions};
use crate::runtime::netd::NetdIpv6;
use crate::runtime::userns;
use k8s_openapi::{
    api::core::v1::{
        DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeSpec, NodeStatus, NodeSystemInfo,
        Taint,
    },
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::ObjectMeta},
};
use std::{collections::BTreeMap, fs, net::Ipv6Addr, path::PathBuf, sync::Arc, time::Duration};
use tokio::sync::watch;
use trellis_client::{Api, PostParams, node::objects};
use trellis_devices::NodeReport;
use trellis_model::{
    capabilities::{Capabilities, Capability},
    conditions, devices,
    evacuation::Evacuation,
    node_labels,
};
use trellis_pod_machine::status::time;
use trellis_proto::{
    api::Consistency, client::Connection, node_config::NodeConfig, ports, renewal::VALIDITY_ANNOTATION,
};

/// Without a change the status is written this often (Kubernetes: nodeStatusReportFrequency, 5 min).
const REPORT_EVERY: Duration = Duration::from_secs(300);
/// How often the agent checks that its Node still exists and shows its last report.
const MEASURE_EVERY: Duration = Duration::from_secs(10);
/// After a failed write.
const RETRY_EVERY: Duration = Duration::from_secs(1);
/// A report is read, changed and written: others come in between once or twice.
const CONFLICTS_EXPECTED: u32 = 5;
const INTERNAL_IP: &str = "InternalIP";
/// Present, and true, only while netd cannot give new Pods an IPv6 address.
const IPV6_UNAVAILABLE: &str = "IPv6Unavailable";
const READY_REASON: &str = "NodeAgentReady";
const NOT_READY_REASON: &str = "NetworkNotReady";
/// The control plane's reason for a node whose agent it does not hear.
const SILENT_REASON: &str = "AgentLeaseExpired";
/// Most Pods that a node takes, however many addresses it has.
const PODS_MAX: i64 = 200;

/// What the kernel says about the machine.
#[derive(Clone, Debug)]
pub struct Machine {
    /// CPUs.
    pub cpus: i64,
    /// Size of the disk that Pods write to.
    pub disk_bytes: u64,
    /// For how many Pods there are addresses.
    pub pods: i64,
}

/// Whether Pods can have a network here, and why not.
pub(crate) type NetworkReady = watch::Receiver<Result<(), String>>;

/// The message of the Node's Ready condition, if the disk has failed.
pub(crate) type DiskHealth = watch::Receiver<Result<(), String>>;

/// The node's IPv6 address, as its Node publishes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum NodeIpv6 {
    /// The agent has not read its Node yet.
    #[default]
    Unknown,
    /// The Node has no IPv6 Pod range.
    Off,
    /// The machine has no usable address. Its Pods have IPv6 all the same.
    NoAddress,
    Address(Ipv6Addr),
}

impl NodeIpv6 {
    pub(crate) fn address(self) -> Option<Ipv6Addr> {
        if let Self::Address(address) = self { Some(address) } else { None }
    }

    fn is_on(self) -> bool {
        matches!(self, Self::NoAddress | Self::Address(_))
    }

    fn of(node: &Node) -> Self {
        let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
        if ranges.count() < 2 {
            return Self::Off;
        }
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let mut internal = addresses.filter(|address| address.type_ == INTERNAL_IP);
        internal.find_map(|address| address.address.parse().ok()).map_or(Self::NoAddress, Self::Address)
    }
}

impl Machine {
    /// Asks the kernel; `data` is where Pods write.
    pub(crate) fn measure(data: &std::path::Path) -> Self {
        let of_machine = || std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u64);
        let cpus = crate::confinement::cpu_limit_millis().map_or_else(of_machine, |millis| (millis / 1000).max(1));
        let disk = rustix::fs::statvfs(data).map_or(0, |s| s.f_blocks * s.f_frsize);
        Self { cpus: i64::try_from(cpus).unwrap_or(1), disk_bytes: disk, pods: PODS_MAX }
    }

    fn resources(&self, memory_bytes: u64) -> BTreeMap<String, Quantity> {
        let entries = [
            ("cpu", self.cpus.to_string()),
            ("memory", format!("{}Ki", memory_bytes / 1024)),
            ("ephemeral-storage", format!("{}Ki", self.disk_bytes / 1024)),
            ("pods", self.pods.to_string()),
        ];
        entries.into_iter().map(|(k, v)| (k.to_owned(), Quantity(v))).collect()
    }
}

/// How many Pods a node with this pod CIDR takes: a fifth of the addresses is left for those that rest after their Pod.
fn pods_in(cidr: &str) -> Option<i64> {
    let prefix: u32 = cidr.split_once('/')?.1.parse().ok()?;
    // But network, broadcast and gateway.
    let addresses = (1_i64 << 32_u32.checked_sub(prefix)?) - 3;
    Some((addresses * 4 / 5).clamp(1, PODS_MAX))
}

/// Keeps the extended resources that an administrator has added to the Node's capacity.
fn with_extended(mut amounts: BTreeMap<String, Quantity>, old: Option<&NodeStatus>) -> BTreeMap<String, Quantity> {
    let capacity = old.and_then(|status| status.capacity.clone()).unwrap_or_default();
    amounts.extend(capacity.into_iter().filter(|(name, _)| name.contains('/')));
    amounts
}

/// Keeps the Node object true.
#[derive(Debug)]
pub(crate) struct NodeReporter {
    pub(crate) capabilities: Capabilities,
    pub(crate) user_namespaces: userns::Mode,
    /// The control plane.
    pub conn: Connection,
    /// This node's configuration.
    pub config: NodeConfig,
    /// The machine.
    pub machine: Machine,
    /// The source of the pressure conditions and of the memory figures.
    pub pressure: Arc<Pressure>,
    /// The source of the devices.
    pub devices: Arc<trellis_devices::Manager>,
    /// The resources that the Node lists as those of device plugins.
    pub plugin_resources: Vec<String>,
    /// netd's word.
    pub network: NetworkReady,
    pub(crate) disk: DiskHealth,
    pub(crate) ipv6: watch::Sender<NodeIpv6>,
    pub(crate) netd_ipv6: watch::Receiver<NetdIpv6>,
    /// Holds the certificates whose validity is published.
    pub pki_dir: PathBuf,
}

impl NodeReporter {
    /// Registers the node, then reports for ever.
    pub async fn run(mut self) {
        let mut written: Option<NodeStatus> = None;
        let mut last_write = tokio::time::Instant::now();
        let mut lost = 0;
        let mut pressure = self.pressure.subscribe();
        // A report that failed may have registered the Node again, which then has no status.
        let mut failed = false;
        let mut certificates = String::new();
        let (mut device_changes, mut devices) = (self.devices.subscribe(), NodeReport::default());
        loop {
            let previous = std::mem::replace(&mut certificates, validity_annotation(&self.pki_dir));
            let previous_devices = std::mem::replace(&mut devices, self.devices.report());
            let has_changed = certificates != previous || devices != previous_devices;
            let force = failed || has_changed || last_write.elapsed() >= REPORT_EVERY;
            let reported = self.report(written.as_ref(), &devices, force).await;
            failed = reported.is_err();
            match reported {
                Ok(Some(status)) => {
                    written = Some(status);
                    lost = 0;
                    last_write = tokio::time::Instant::now();
                }
                Ok(None) => {}
                // Taints, labels and addresses are others' to write, most of all while it joins.
                Err(ApiError::Conflict(_)) if lost < CONFLICTS_EXPECTED => {
                    lost += 1;
                    tracing::debug!("the Node was modified; retrying with the latest version");
                    continue;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot update the Node's status; trying again");
                    lost = 0;
                    tokio::time::sleep(RETRY_EVERY).await;
                    continue;
                }
            }
            tokio::select! {
                () = trellis_proto::thread::tick(MEASURE_EVERY) => {}
                _ = pressure.changed() => {}
                _ = device_changes.changed() => {}
                Ok(()) = self.disk.changed() => {}
                Ok(()) = self.netd_ipv6.changed() => {}
                changed = self.network.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn report(
        &mut self,
        written: Option<&NodeStatus>,
        devices: &NodeReport,
        force: bool,
    ) -> Result<Option<NodeStatus>, ApiError> {
        let network = self.network.borrow_and_update().clone();
        let nodes = objects::<Node>(&self.conn, "");
        let name = self.config.node_name.clone();
        // Before any call, because Pods start without the control plane too.
        let last = *self.ipv6.borrow();
        self.refresh_ipv6(last);
        if let Some(old) = written.filter(|_| !force)
            && same(old, &self.status(Some(old), &network, devices))
            && !self.has_lost(old, devices).await
        {
            return Ok(None);
        }
        let node = match nodes.get(&name).await {
            Ok(node) => node,
            Err(ApiError::NotFound(_)) => {
                if written.is_some() {
                    tracing::warn!(node = name, "this Node was deleted: registering it again");
                }
                match nodes.create(&self.fresh()).await {
                    Ok(_) | Err(ApiError::Conflict(_)) => {}
                    // Made by somebody else in between.
                    Err(error) => tracing::debug!(%error, "creating the Node"),
                }
                nodes.get(&name).await?
            }
            Err(error) => return Err(error),
        };
        let published = NodeIpv6::of(&node);
        if last == NodeIpv6::Unknown || published.is_on() != last.is_on() {
            self.refresh_ipv6(published);
        }
        let node = self.labelled(&nodes, node, devices).await?;
        self.plugin_resources = devices::plugins(&node.metadata).into_keys().collect();
        let mut node = self.with_role(&nodes, node).await?;
        let cidr = node.spec.as_ref().and_then(|spec| spec.pod_cidr.as_deref());
        self.machine.pods = cidr.and_then(pods_in).unwrap_or(PODS_MAX);
        let status = self.status(node.status.as_ref(), &network, devices);
        node.status = Some(status);
        let stored = nodes.replace_status(&name, &PostParams::default(), &node).await?;
        Ok(stored.object.status)
    }

    /// Looks for the machine's address if `last` says that the node is dual stack.
    fn refresh_ipv6(&self, last: NodeIpv6) {
        let mut now = last;
        if last.is_on() {
            match node_ipv6::find(self.config.advertise_address, last.address()) {
                Ok(found) => now = found.map_or(NodeIpv6::NoAddress, NodeIpv6::Address),
                Err(error) => tracing::warn!(%error, "cannot list the machine's IPv6 addresses; will retry"),
            }
        }
        if now != last {
            tracing::info!(address = now.address().map(tracing::field::display), "the node's IPv6 address changed");
        }
        self.ipv6.send_if_modified(|known| std::mem::replace(known, now) != now);
    }

    /// Whether the Node was deleted, or has lost the last report, as in a restore. Any member's answer will do: the Node
    /// is read again before anything is written.
    async fn has_lost(&self, written: &NodeStatus, devices: &NodeReport) -> bool {
        let nodes = objects::<Node>(&self.conn, "").consistency(Consistency::Stale);
        let mut node = match nodes.get(&self.config.node_name).await {
            Ok(node) => node,
            Err(error) => return matches!(error, ApiError::NotFound(_)),
        };
        if devices.annotate(&mut node)
            || node_ipv6::annotate_networks(&mut node)
            || NodeIpv6::of(&node).is_on() != self.ipv6.borrow().is_on()
        {
            return true;
        }
        let certificates = node.metadata.annotations.unwrap_or_default().remove(VALIDITY_ANNOTATION);
        certificates != Some(validity_annotation(&self.pki_dir)) || !shows(&node.status.unwrap_or_default(), written)
    }

    /// The object as this node makes it.
    fn fresh(&self) -> Node {
        let taints: Vec<Taint> = self
            .config
            .taints
            .iter()
            .filter_map(|t| match serde_json::from_value(t.clone()) {
                Ok(taint) => Some(taint),
                Err(error) => {
                    tracing::error!(%error, taint = %t, "node.json: invalid taint");
                    None
                }
            })
            .collect();
        Node {
            metadata: ObjectMeta {
                name: Some(self.config.node_name.clone()),
                labels: Some(self.own_labels().into_iter().chain(self.configured_labels()).collect()),
                annotations: Some([(VALIDITY_ANNOTATION.to_owned(), validity_annotation(&self.pki_dir))].into()),
                ..Default::default()
            },
            spec: Some(NodeSpec { taints: (!taints.is_empty()).then_some(taints), ..Default::default() }),
            status: None,
        }
    }

    /// What a node's labels say of the machine itself.
    fn own_labels(&self) -> BTreeMap<String, String> {
        [
            ("kubernetes.io/hostname", self.config.node_name.as_str()),
            ("kubernetes.io/os", "linux"),
            ("kubernetes.io/arch", node_architecture()),
            // Deprecated, but many published manifests select them.
            ("beta.kubernetes.io/os", "linux"),
            ("beta.kubernetes.io/arch", node_architecture()),
        ]
        .into_iter()
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .collect()
    }

    /// The labels in `node.json` that a node may give itself. One that it may not would keep it from registering.
    fn configured_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.config.labels.clone();
        if self.config.is_control_plane() {
            labels.remove(node_labels::CONTROL_PLANE);
        }
        labels.retain(|label, _| {
            let restricted = node_labels::is_restricted(label);
            if restricted {
                tracing::warn!(label, "node.json: only an administrator can set this label; use `trellis label node`");
            }
            !restricted
        });
        labels
    }

    /// Labels the Node of a control-plane member. A machine that was removed from the control plane is refused, and
    /// goes on as a worker.
    async fn with_role(&self, nodes: &Api<Node>, node: Node) -> Result<Node, ApiError> {
        let mut labelled = node.clone();
        let labels = labelled.metadata.labels.get_or_insert_default();
        let before = labels.insert(node_labels::CONTROL_PLANE.into(), String::new());
        if !self.config.is_control_plane() || before.is_some_and(|value| value.is_empty()) {
            return Ok(node);
        }
        match nodes.replace(&self.config.node_name, &PostParams::default(), &labelled).await {
            Err(ApiError::Forbidden(refusal)) => {
                tracing::warn!(reason = refusal.status.message(), "cannot label this Node as a control-plane member");
                Ok(node)
            }
            written => Ok(written?.object),
        }
    }

    /// Corrects the labels and annotations that describe the machine itself. All others are the cluster's, also those
    /// that the node was registered with.
    async fn labelled(&self, nodes: &Api<Node>, mut node: Node, devices: &NodeReport) -> Result<Node, ApiError> {
        let has_devices_changed = devices.annotate(&mut node);
        let has_changed = node_ipv6::annotate_networks(&mut node) || has_devices_changed;
        let certificates = validity_annotation(&self.pki_dir);
        let annotations = node.metadata.annotations.get_or_insert_default();
        let published = annotations.insert(VALIDITY_ANNOTATION.to_owned(), certificates.clone());
        let have = node.metadata.labels.get_or_insert_default();
        let wanted = self.own_labels();
        if !has_changed && published == Some(certificates) && wanted.iter().all(|(k, v)| have.get(k) == Some(v)) {
            return Ok(node);
        }
        have.extend(wanted);
        Ok(nodes.replace(&self.config.node_name, &PostParams::default(), &node).await?.object)
    }

    fn status(&self, old: Option<&NodeStatus>, network: &Result<(), String>, devices: &NodeReport) -> NodeStatus {
        let address = |kind: &str, text: String| NodeAddress { type_: kind.into(), address: text };
        let mut addresses = vec![address(INTERNAL_IP, self.config.advertise_address.to_string())];
        addresses.extend(self.ipv6.borrow().address().map(|ipv6| address(INTERNAL_IP, ipv6.to_string())));
        addresses.push(address("Hostname", self.config.node_name.clone()));
        let pressure = self.pressure.status();
        let mut status = NodeStatus {
            capacity: Some(with_extended(self.machine.resources(pressure.memory.capacity_bytes), old)),
            allocatable: Some(with_extended(self.machine.resources(pressure.memory.allocatable_bytes), old)),
            addresses: Some(addresses),
            daemon_endpoints: Some(NodeDaemonEndpoints {
                kubelet_endpoint: Some(DaemonEndpoint { port: i32::from(ports::AGENT) }),
            }),
            node_info: Some(node_info()),
            declared_features: Some(self.declared_capabilities(old).names()),
            runtime_handlers: Some(vec![userns::runtime_handler(self.user_namespaces, self.capabilities)]),
            conditions: Some(self.conditions(old, network, &pressure.conditions)),
            ..old.cloned().unwrap_or_default()
        };
        devices.count(&self.plugin_resources, &mut status);
        status
    }

    /// Without the capability the node loses its IPv6 range, so only netd's own answer withdraws it.
    fn declared_capabilities(&self, old: Option<&NodeStatus>) -> Capabilities {
        let before = old.and_then(|status| status.declared_features.as_deref()).unwrap_or_default();
        let has_ipv6 = match *self.netd_ipv6.borrow() {
            NetdIpv6::Unknown => Capability::Ipv6.is_in(before),
            NetdIpv6::Unsupported => false,
            NetdIpv6::Off | NetdIpv6::On | NetdIpv6::Problem(_) => true,
        };
        if has_ipv6 { self.capabilities } else { self.capabilities.without(Capability::Ipv6) }
    }

    fn conditions(
        &self,
        old: Option<&NodeStatus>,
        network: &Result<(), String>,
        pressures: &Conditions,
    ) -> Vec<NodeCondition> {
        let now = jiff::Timestamp::now();
        let empty = Vec::new();
        let before = old.and_then(|s| s.conditions.as_ref()).unwrap_or(&empty);
        let condition = |kind: &str, status: bool, reason: &str, message: &str| {
            let word = if status { "True" } else { "False" };
            let same = before.iter().find(|c| c.type_ == kind && c.status == word);
            NodeCondition {
                type_: kind.into(),
                status: word.into(),
                reason: Some(reason.into()),
                message: Some(message.into()),
                last_heartbeat_time: Some(time(now)),
                last_transition_time: same.and_then(|c| c.last_transition_time.clone()).or(Some(time(now))),
            }
        };
        let pressure = |kind: Condition| {
            let cause = pressures.get(&kind);
            let message = cause.map_or(kind.all_clear(), String::as_str);
            condition(kind.name(), cause.is_some(), kind.reason(cause.is_some()), message)
        };
        let mut all = Vec::from(Condition::ALL.map(pressure));
        all.push(match (&*self.disk.borrow(), network) {
            (Err(why), _) => condition("Ready", false, Evacuation::DiskFailure.reason(), why),
            (Ok(()), Ok(())) => condition("Ready", true, READY_REASON, "the node agent can run Pods"),
            (Ok(()), Err(why)) => condition("Ready", false, NOT_READY_REASON, why),
        });
        match &*self.netd_ipv6.borrow() {
            NetdIpv6::Problem(why) => all.push(condition(IPV6_UNAVAILABLE, true, "NodeCannotCarryIPv6", why)),
            NetdIpv6::Unknown => all.extend(before.iter().find(|c| c.type_ == IPV6_UNAVAILABLE).cloned()),
            NetdIpv6::Unsupported | NetdIpv6::Off | NetdIpv6::On => {}
        }
        // Conditions of others (the control plane's NetworkUnavailable) are kept as they are.
        let mut own: Vec<String> = all.iter().map(|c| c.type_.clone()).collect();
        own.push(IPV6_UNAVAILABLE.to_owned());
        all.extend(before.iter().filter(|c| !own.contains(&c.type_)).cloned());
        all
    }
}

/// Sets the Node's Ready condition where no [`NodeReporter`] can. The caller limits the time.
pub(crate) async fn request_evacuation(
    conn: &Connection,
    name: &str,
    evacuation: Evacuation,
    message: &str,
) -> Result<(), ApiError> {
    let nodes = objects::<Node>(conn, "");
    loop {
        let mut node = nodes.get(name).await?;
        let now = time(jiff::Timestamp::now());
        let ready = NodeCondition {
            type_: "Ready".into(),
            status: "False".into(),
            reason: Some(evacuation.reason().into()),
            message: Some(message.into()),
            last_heartbeat_time: Some(now.clone()),
            last_transition_time: None,
        };
        let list = &mut node.status.get_or_insert_default().conditions;
        // The Pods of a dead node have moved already, and the control plane would overrule the write.
        let is_dead = conditions::find(list.as_ref(), "Ready").is_some_and(|old| old.status == "Unknown");
        if is_dead || !conditions::set(list, ready, now) {
            return Ok(());
        }
        match nodes.replace_status(name, &PostParams::default(), &node).await {
            Err(ApiError::Conflict(_)) => {}
            done => return done.map(drop),
        }
    }
}

/// Whether `stored` has the agent's part of `written`. The control plane may overrule Ready with a reason of its own.
fn shows(stored: &NodeStatus, written: &NodeStatus) -> bool {
    let find = |status: &NodeStatus, kind: &str| status.conditions.iter().flatten().find(|c| c.type_ == kind).cloned();
    let agrees = |kind: &str| find(stored, kind).map(|c| c.status) == find(written, kind).map(|c| c.status);
    let is_overruled = find(stored, "Ready")
        .is_some_and(|ready| ready.status == "Unknown" || ready.reason.as_deref() == Some(SILENT_REASON));
    let cause = |status| find(status, "Ready").filter(|ready| ready.status != "True").and_then(|ready| ready.reason);
    stored.addresses == written.addresses
        && stored.capacity == written.capacity
        && stored.allocatable == written.allocatable
        && stored.node_info == written.node_info
        && stored.declared_features == written.declared_features
        && Condition::ALL.into_iter().all(|kind| agrees(kind.name()))
        && agrees(IPV6_UNAVAILABLE)
        && (is_overruled || (agrees("Ready") && cause(stored) == cause(written)))
}

/// Equal but for the heartbeat's time?
fn same(a: &NodeStatus, b: &NodeStatus) -> bool {
    let still = |s: &NodeStatus| {
        let mut s = s.clone();
        for c in s.conditions.iter_mut().flatten() {
            c.last_heartbeat_time = None;
            c.last_transition_time = None;
        }
        s
    };
    still(a) == still(b)
}

fn node_info() -> NodeSystemInfo {
    let read = |path: &str| fs::read_to_string(path).map(|s| s.trim().to_owned()).unwrap_or_default();
    let release = read("/etc/os-release");
    let name = release.lines().find_map(|l| l.strip_prefix("PRETTY_NAME=")).unwrap_or("Linux");
    NodeSystemInfo {
        architecture: node_architecture().into(),
        boot_id: read("/proc/sys/kernel/random/boot_id"),
        container_runtime_version: format!("trellis://{}", trellis_proto::version::program()),
        kernel_version: read("/proc/sys/kernel/osrelease"),
        kube_proxy_version: String::new(),
        kubelet_version: trellis_proto::version::git_version(),
        machine_id: read("/etc/machine-id"),
        operating_system: "linux".into(),
        os_image: name.trim_matches('"').into(),
        running_in_user_namespace: None,
        swap: None,
        system_uuid: read("/sys/class/dmi/id/product_uuid"),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_node_takes_no_more_pods_than_it_has_addresses() {
        let cidrs = ["10.0.0.0/16", "10.0.1.0/24", "10.0.1.0/26", "10.0.1.0/30", "", "10.0.0.0/40"];
        assert_eq!(cidrs.map(pods_in), [Some(200), Some(200), Some(48), Some(1), None, None]);
    }

    #[test]
    fn a_restored_status_is_corrected_and_the_control_planes_verdict_is_not() {
        let status = |address: &str, pressure: &str, ready: &str, reason: &str| -> NodeStatus {
            let status = serde_json::json!({"addresses": [{"type": "InternalIP", "address": address}], "conditions": [
                {"type": "DiskPressure", "status": pressure}, {"type": "Ready", "status": ready, "reason": reason}]});
            serde_json::from_value(status).unwrap()
        };
        let written = status("10.0.0.2", "False", "True", READY_REASON);
        assert!(shows(&written, &written));
        assert!(shows(&status("10.0.0.2", "False", "Unknown", "NodeDead"), &written));
        assert!(!shows(&status("10.0.0.1", "False", "True", READY_REASON), &written));
        assert!(!shows(&status("10.0.0.2", "True", "True", READY_REASON), &written));
        assert!(!shows(&status("10.0.0.2", "False", "False", NOT_READY_REASON), &written));
        assert!(shows(&status("10.0.0.2", "False", "False", SILENT_REASON), &written));
        assert!(!shows(&status("10.0.0.2", "False", "False", Evacuation::ShuttingDown.reason()), &written));
        let sick = status("10.0.0.2", "False", "False", Evacuation::DiskFailure.reason());
        assert!(!shows(&status("10.0.0.2", "False", "False", "AgentLeaseRenewed"), &sick));
    }
}
