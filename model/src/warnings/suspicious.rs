//! Values that are valid but probably not what the author meant. Kubernetes warns about the same ones.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;
use serde_json::Value;

use super::items;
use crate::Quantity;

pub(super) fn pod_spec(spec: &Value, path: &str, out: &mut Vec<String>) {
    if spec["os"]["name"] == "windows" {
        out.push(format!("{path}.os.name: Trellis has only Linux nodes, which reject a Windows Pod"));
    }
    let mut ports: BTreeMap<(i64, &str, i64, &str), String> = BTreeMap::new();
    for list in ["initContainers", "containers"] {
        for (i, container) in items(&spec[list]) {
            let path = format!("{path}.{list}[{i}]");
            fractional_bytes(&container["resources"], &path, out);
            hidden_variables(&container["env"], &path, out);
            for (j, port) in items(&container["ports"]).filter(|_| list == "containers") {
                let Some(number) = port["containerPort"].as_i64() else { continue };
                let host = (port["hostPort"].as_i64().unwrap_or(0), port["hostIP"].as_str().unwrap_or_default());
                let key = (number, port["protocol"].as_str().unwrap_or("TCP"), host.0, host.1);
                let here = format!("{path}.ports[{j}]");
                match ports.get(&key) {
                    Some(first) => out.push(format!("{here}: duplicate port definition with {first}")),
                    None => drop(ports.insert(key, here)),
                }
            }
        }
    }
}

/// `memory: 100m` is a tenth of a byte.
fn fractional_bytes(resources: &Value, path: &str, out: &mut Vec<String>) {
    for side in ["limits", "requests"] {
        for name in ["memory", "ephemeral-storage"] {
            let text = match &resources[side][name] {
                Value::String(text) => text.clone(),
                Value::Number(number) => number.to_string(),
                _ => continue,
            };
            if Quantity::parse(&text).is_ok_and(|quantity| !quantity.is_whole()) {
                let why = format!("fractional byte value {text:?} is invalid, must be an integer");
                out.push(format!("{path}.resources.{side}[{name}]: {why}"));
            }
        }
    }
}

fn hidden_variables(env: &Value, path: &str, out: &mut Vec<String>) {
    let mut defined = BTreeSet::new();
    for (i, variable) in items(env) {
        let Some(name) = variable["name"].as_str() else { continue };
        // `PATH=$(PATH):/opt` extends the earlier value on purpose.
        let extends = || variable["value"].as_str().is_some_and(|value| value.contains(&format!("$({name})")));
        if !defined.insert(name) && !extends() {
            out.push(format!(
                "{path}.env[{i}]: hides previous definition of {name:?}, which may be dropped when using apply"
            ));
        }
    }
}

/// The warning for a CIDR such as `10.0.0.5/24`, whose address has bits set beyond the prefix.
pub(crate) fn host_bits(cidr: &Value) -> Option<String> {
    let text = cidr.as_str()?.trim();
    let parsed: IpNetwork = text.parse().ok()?;
    let (address, network, prefix) = (parsed.ip(), parsed.network(), parsed.prefix());
    let whole = if parsed.is_ipv4() { 32 } else { 128 };
    (address != network).then(|| {
        format!("CIDR value {text:?} is ambiguous in this context (should be \"{network}/{prefix}\" or \"{address}/{whole}\"?)")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::Resource;
    use crate::warnings::for_cluster;

    #[test]
    fn likely_mistakes_in_a_pod_are_named() {
        let pod = json!({"spec": {"containers": [{"name": "a",
            "resources": {"limits": {"memory": "100m", "cpu": "100m"}, "requests": {"memory": "1.5Gi"}},
            "env": [{"name": "A"}, {"name": "A", "value": "$(A):x"}, {"name": "A"}],
            "ports": [{"containerPort": 53}, {"containerPort": 53, "protocol": "UDP"}, {"containerPort": 53}]}]}});
        assert_eq!(
            for_cluster(Resource::Pod, &pod, false),
            [
                r#"spec.containers[0].resources.limits[memory]: fractional byte value "100m" is invalid, must be an integer"#,
                r#"spec.containers[0].env[2]: hides previous definition of "A", which may be dropped when using apply"#,
                "spec.containers[0].ports[2]: duplicate port definition with spec.containers[0].ports[0]",
            ]
        );
    }

    #[test]
    fn host_bits_in_a_policy_are_named() {
        let block = json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.2.3/24"]}});
        let warnings = for_cluster(Resource::NetworkPolicy, &json!({"spec": {"egress": [{"to": [block]}]}}), false);
        let expected = r#"spec.egress[0].to[0].ipBlock.except[0]: CIDR value "10.1.2.3/24" is ambiguous in this context (should be "10.1.2.0/24" or "10.1.2.3/32"?)"#;
        assert_eq!(warnings, [expected]);
    }
}
