//! `describe service`: its addresses, and the ready endpoints behind each port.

use serde_json::Value;
use trellis_model::virtual_ip::{ASSIGNED, HELD};

use super::Description;
use super::generic::plain;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::columns::NONE;
use crate::session::{Query, Session, identity};
use crate::verbs::condition;
use crate::verbs::items;

/// Endpoints listed for a port; the rest are counted.
const LISTED: usize = 3;

pub async fn describe(session: &Session, service: &Value, out: &mut Description<'_>) -> Result<(), CliError> {
    let (namespace, name) = identity(service);
    let labels = format!("kubernetes.io/service-name={name}");
    let query = Query { namespace: Some(namespace.to_owned()), labels, ..Default::default() };
    let (slices, _) = session.list(Kind::ENDPOINT_SLICE, &query).await?;
    out.body.clear();
    for (name, value) in fields(service, &slices) {
        out.field(name, value);
    }
    Ok(())
}

fn fields(service: &Value, slices: &[Value]) -> Vec<(&'static str, String)> {
    let spec = &service["spec"];
    let joined = |list: &Value| items(list).map(plain).collect::<Vec<_>>().join(",");
    let ingress = items(&service["status"]["loadBalancer"]["ingress"]);
    let ingress: Vec<String> = ingress.map(|i| plain(i.get("ip").unwrap_or(&i["hostname"]))).collect();
    let mut out = vec![
        ("Type", plain(&spec["type"])),
        ("IP Family Policy", plain(&spec["ipFamilyPolicy"])),
        ("IP Families", joined(&spec["ipFamilies"])),
        ("IP", plain(&spec["clusterIP"])),
        ("IPs", joined(&spec["clusterIPs"])),
        ("External IPs", joined(&spec["externalIPs"])),
        ("Desired LoadBalancer IP", plain(&spec["loadBalancerIP"])),
        ("External Name", plain(&spec["externalName"])),
        ("LoadBalancer Ingress", ingress.join(", ")),
        ("Virtual IP", virtual_ip(service).unwrap_or_default()),
    ];
    if spec["selector"].as_object().is_none_or(|s| s.is_empty()) {
        out.insert(0, ("Selector", NONE.to_owned()));
    }
    for port in items(&spec["ports"]) {
        let name = port["name"].as_str().unwrap_or_default();
        let label = if name.is_empty() { "<unset>" } else { name };
        let protocol = plain(&port["protocol"]);
        out.push(("Port", format!("{label}  {}/{protocol}", port["port"])));
        out.push(("TargetPort", format!("{}/{protocol}", plain(&port["targetPort"]))));
        if port["nodePort"].is_number() {
            out.push(("NodePort", format!("{label}  {}/{protocol}", port["nodePort"])));
        }
        out.push(("Endpoints", endpoints(slices, name)));
    }
    out.extend([
        ("Session Affinity", plain(&spec["sessionAffinity"])),
        ("External Traffic Policy", plain(&spec["externalTrafficPolicy"])),
        ("Internal Traffic Policy", plain(&spec["internalTrafficPolicy"])),
        ("HealthCheck NodePort", plain(&spec["healthCheckNodePort"])),
        ("LoadBalancer Source Ranges", joined(&spec["loadBalancerSourceRanges"])),
    ]);
    out.retain(|(_, value)| !value.is_empty());
    out
}

fn virtual_ip(service: &Value) -> Option<String> {
    let assigned = condition(service, ASSIGNED)?;
    let message = plain(&assigned["message"]);
    Some(match condition(service, HELD) {
        _ if assigned["status"] != "True" => format!("<pending> ({message})"),
        Some(held) => format!("{message} (held by {})", plain(&held["message"])),
        None => format!("{message} (no node holds it)"),
    })
}

fn endpoints(slices: &[Value], port_name: &str) -> String {
    let mut all = Vec::new();
    for slice in slices {
        for port in items(&slice["ports"]).filter(|p| p["name"].as_str().unwrap_or_default() == port_name) {
            // An unset condition means ready.
            let ready = items(&slice["endpoints"]).filter(|e| e["conditions"]["ready"] != false);
            all.extend(ready.filter_map(|e| e["addresses"][0].as_str()).map(|ip| match ip.contains(':') {
                true => format!("[{ip}]:{}", port["port"]),
                false => format!("{ip}:{}", port["port"]),
            }));
        }
    }
    match all.len() {
        0 => NONE.to_owned(),
        1..=LISTED => all.join(","),
        n => format!("{} + {} more...", all[..LISTED].join(","), n - LISTED),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_port_lists_its_ready_endpoints() {
        let service = json!({"spec": {"type": "NodePort", "clusterIP": "10.96.0.7", "selector": {"a": "b"}, "ports": [
            {"name": "http", "port": 80, "protocol": "TCP", "targetPort": "web", "nodePort": 30080},
            {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53}]}});
        let endpoint = |i: u8| json!({"addresses": [format!("10.244.1.{i}")], "conditions": {"ready": i != 2}});
        let slice =
            json!({"ports": [{"name": "http", "port": 8080}], "endpoints": (1..=5).map(endpoint).collect::<Vec<_>>()});
        let lines: Vec<String> = fields(&service, &[slice]).iter().map(|(k, v)| format!("{k}: {v}")).collect();
        assert_eq!(
            lines,
            [
                "Type: NodePort",
                "IP: 10.96.0.7",
                "Port: http  80/TCP",
                "TargetPort: web/TCP",
                "NodePort: http  30080/TCP",
                "Endpoints: 10.244.1.1:8080,10.244.1.3:8080,10.244.1.4:8080 + 1 more...",
                "Port: dns  53/UDP",
                "TargetPort: 53/UDP",
                "Endpoints: <none>",
            ]
        );
    }
}
