//! `describe service`: its addresses, and the ready endpoints behind each port.

use trellis_client::k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use trellis_client::object::{Parts, int_or_string, items, map, text};
use trellis_model::virtual_ip::{ASSIGNED, HELD};

use super::Description;
use crate::error::CliError;
use crate::output::columns::NONE;
use crate::session::Session;
use crate::verbs::{service_condition, slices_of};

/// Endpoints listed for a port; the rest are counted.
const LISTED: usize = 3;

pub(crate) async fn describe(session: &Session, service: &Service, out: &mut Description<'_>) -> Result<(), CliError> {
    out.body.clear();
    for (name, value) in fields(service, &slices_of(session, service).await?) {
        out.field(name, value);
    }
    Ok(())
}

fn fields(service: &Service, slices: &[EndpointSlice]) -> Vec<(&'static str, String)> {
    let spec = service.spec();
    let one = |field: &Option<String>| field.clone().unwrap_or_default();
    let joined = |list: &Option<Vec<String>>| items(list).as_slice().join(",");
    let ingress = service.status().load_balancer.iter().flat_map(|balancer| items(&balancer.ingress));
    let ingress: Vec<&str> = ingress.map(|one| one.ip.as_deref().unwrap_or(text(&one.hostname))).collect();
    let mut out = vec![
        ("Selector", if map(&spec.selector).is_empty() { NONE } else { "" }.to_owned()),
        ("Type", one(&spec.type_)),
        ("IP Family Policy", one(&spec.ip_family_policy)),
        ("IP Families", joined(&spec.ip_families)),
        ("IP", one(&spec.cluster_ip)),
        ("IPs", joined(&spec.cluster_ips)),
        ("External IPs", joined(&spec.external_ips)),
        ("Desired LoadBalancer IP", one(&spec.load_balancer_ip)),
        ("External Name", one(&spec.external_name)),
        ("LoadBalancer Ingress", ingress.join(", ")),
        ("Virtual IP", virtual_ip(service).unwrap_or_default()),
    ];
    for port in items(&spec.ports) {
        let (name, protocol) = (text(&port.name), text(&port.protocol));
        let label = if name.is_empty() { "<unset>" } else { name };
        out.push(("Port", format!("{label}  {}/{protocol}", port.port)));
        out.extend(port.target_port.iter().map(|to| ("TargetPort", format!("{}/{protocol}", int_or_string(to)))));
        out.extend(port.node_port.map(|number| ("NodePort", format!("{label}  {number}/{protocol}"))));
        out.push(("Endpoints", endpoints(slices, name)));
    }
    out.extend([
        ("Session Affinity", one(&spec.session_affinity)),
        ("External Traffic Policy", one(&spec.external_traffic_policy)),
        ("Internal Traffic Policy", one(&spec.internal_traffic_policy)),
        ("HealthCheck NodePort", spec.health_check_node_port.map(|port| port.to_string()).unwrap_or_default()),
        ("LoadBalancer Source Ranges", joined(&spec.load_balancer_source_ranges)),
    ]);
    out.retain(|(_, value)| !value.is_empty());
    out
}

fn virtual_ip(service: &Service) -> Option<String> {
    let assigned = service_condition(service, ASSIGNED)?;
    Some(match service_condition(service, HELD) {
        _ if assigned.status != "True" => format!("<pending> ({})", assigned.message),
        Some(held) => format!("{} (held by {})", assigned.message, held.message),
        None => format!("{} (no node holds it)", assigned.message),
    })
}

fn endpoints(slices: &[EndpointSlice], port_name: &str) -> String {
    let mut all = Vec::new();
    for slice in slices {
        for port in items(&slice.ports).filter(|port| text(&port.name) == port_name).filter_map(|port| port.port) {
            // An unset condition means ready.
            let ready =
                slice.endpoints.iter().flatten().filter(|e| e.conditions.as_ref().and_then(|c| c.ready) != Some(false));
            let addresses = ready.filter_map(|endpoint| endpoint.addresses.first());
            all.extend(
                addresses.map(|ip| if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }),
            );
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
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::object::typed;
    use serde_json::json;

    #[test]
    fn each_port_lists_its_ready_endpoints() {
        let service = json!({"spec": {"type": "NodePort", "clusterIP": "10.96.0.7", "selector": {"a": "b"}, "ports": [
            {"name": "http", "port": 80, "protocol": "TCP", "targetPort": "web", "nodePort": 30080},
            {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": 53}]}});
        let endpoint = |i: u8| json!({"addresses": [format!("10.244.1.{i}")], "conditions": {"ready": i != 2}});
        let slice =
            json!({"ports": [{"name": "http", "port": 8080}], "endpoints": (1..=5).map(endpoint).collect::<Vec<_>>()});
        let lines: Vec<String> = fields(&typed(&service).unwrap(), &[typed(&slice).unwrap()])
            .iter()
            .map(|(k, v)| format!("{k}: {v}"))
            .collect();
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
