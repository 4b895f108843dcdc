//! What volumes and environment variables can show: ConfigMaps, Secrets and the fields of the downward API.
use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod, Secret};
use std::{collections::BTreeMap, sync::Arc};
use trellis_model::Quantity;

/// Which objects a Pod refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RefKind {
    /// A ConfigMap.
    ConfigMap,
    /// A Secret.
    Secret,
}

impl RefKind {
    /// The kind's name in the API.
    pub fn word(self) -> &'static str {
        match self {
            Self::ConfigMap => "ConfigMap",
            Self::Secret => "Secret",
        }
    }
}

/// The fetched objects; those that do not exist are not in it.
#[derive(Clone, Debug, Default)]
pub struct Refs {
    /// By name.
    pub config_maps: BTreeMap<String, Arc<ConfigMap>>,
    /// By name.
    pub secrets: BTreeMap<String, Arc<Secret>>,
}

/// What the node and the runtime know of the Pod.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The node's name.
    pub node_name: String,
    /// The node's addresses, the IPv4 one first.
    pub host_ips: Vec<String>,
    /// The Pod's addresses.
    pub pod_ips: Vec<String>,
    /// The variables of Services, which the container's own can refer to and override.
    pub service_variables: Vec<(String, String)>,
    /// What a container without a cpu limit may use.
    pub allocatable_cpu_milli: i64,
    /// What a container without a memory limit may use.
    pub allocatable_memory_bytes: i64,
    /// What a container without an ephemeral-storage limit may use.
    pub allocatable_storage_bytes: i64,
}

/// Quotes like Go's `%q`, which readers of downward API files expect.
fn quote(value: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\\' | '\n' | '\r' | '\t' => c.escape_default().to_string(),
        '\x07' => "\\a".to_owned(),
        '\x08' => "\\b".to_owned(),
        '\x0b' => "\\v".to_owned(),
        '\x0c' => "\\f".to_owned(),
        c if c.is_ascii_control() => format!("\\x{:02x}", u32::from(c)),
        c if c.is_control() || (c.is_whitespace() && c != ' ') => format!("\\u{:04x}", u32::from(c)),
        c => c.to_string(),
    };
    format!("\"{}\"", value.chars().map(escape).collect::<String>())
}

/// A container of the Pod, or an init container.
pub fn container_named<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    let spec = pod.spec.as_ref()?;
    spec.init_containers.iter().flatten().chain(&spec.containers).find(|c| c.name == name)
}

/// The value of a field path of the downward API.
pub fn field(pod: &Pod, path: &str, facts: &Facts) -> Option<String> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    let lines = |map: &Option<BTreeMap<String, String>>| {
        let all: Vec<String> = map.iter().flatten().map(|(k, v)| format!("{k}={}", quote(v))).collect();
        all.join("\n")
    };
    if let Some((map, key)) = path.strip_suffix("']").and_then(|p| p.split_once("['")) {
        let map = match map {
            "metadata.labels" => &meta.labels,
            "metadata.annotations" => &meta.annotations,
            _ => return None,
        };
        return Some(map.as_ref().and_then(|m| m.get(key)).cloned().unwrap_or_default());
    }
    Some(match path {
        "metadata.name" => meta.name.clone().unwrap_or_default(),
        "metadata.namespace" => meta.namespace.clone().unwrap_or_default(),
        "metadata.uid" => meta.uid.clone().unwrap_or_default(),
        "metadata.labels" => lines(&meta.labels),
        "metadata.annotations" => lines(&meta.annotations),
        "spec.nodeName" => facts.node_name.clone(),
        // Kubernetes gives this one to every Pod that names none.
        "spec.serviceAccountName" => {
            let named = spec.and_then(|s| s.service_account_name.clone()).filter(|n| !n.is_empty());
            named.unwrap_or_else(|| "default".into())
        }
        "status.hostIP" => facts.host_ips.first().cloned().unwrap_or_default(),
        "status.hostIPs" => facts.host_ips.join(","),
        "status.podIP" => facts.pod_ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => facts.pod_ips.join(","),
        _ => return None,
    })
}

/// The value of a resource of a container, in units of the divisor, rounded up.
pub fn resource(c: &Container, name: &str, divisor: Option<&str>, facts: &Facts) -> Option<String> {
    let (list, resource) = name.split_once('.')?;
    let all = c.resources.clone().unwrap_or_default();
    let limit = all.limits.as_ref().and_then(|l| l.get(resource));
    let value = match list {
        "limits" => limit,
        "requests" => all.requests.as_ref().and_then(|r| r.get(resource)).or(limit),
        _ => return None,
    };
    let own = value.map_or(Ok(Quantity::default()), |q| Quantity::parse(&q.0)).ok()?;
    let amount = match resource {
        _ if list != "limits" || !own.is_zero() => own,
        "cpu" => Quantity::from_milli(facts.allocatable_cpu_milli),
        "memory" => Quantity::from_bytes(facts.allocatable_memory_bytes),
        "ephemeral-storage" => Quantity::from_bytes(facts.allocatable_storage_bytes),
        _ => own,
    };
    let divisor = Quantity::parse(divisor.filter(|d| !d.is_empty() && *d != "0").unwrap_or("1")).ok()?;
    let (amount, divisor) =
        if resource == "cpu" { (amount.milli(), divisor.milli()) } else { (amount.value(), divisor.value()) };
    if divisor <= 0 {
        return None;
    }
    Some(amount.div_euclid(divisor).saturating_add(i64::from(amount.rem_euclid(divisor) != 0)).to_string())
}
