//! How a Service treats a Pod that connects to its virtual IP.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::Value;
use trellis_model::virtual_ip::{API_SERVICE, ASSIGNED};

use crate::session::identity;
use crate::verbs::condition;
use crate::verbs::items;

const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The Service that has this virtual IP, with the ports and the traffic policy that apply there. Of several, it is
/// the one that `has_port`.
pub(super) fn service_at(services: &[Value], address: &str, has_port: impl Fn(&Value) -> bool) -> Option<Value> {
    let has_address = |service: &&Value| condition(service, ASSIGNED).is_some_and(|found| found["message"] == address);
    let mut service = services.iter().filter(has_address).min_by_key(|service| !has_port(service))?.clone();
    // Neither traffic policy restricts a Pod at a load balancer address.
    service["spec"]["internalTrafficPolicy"] = "Cluster".into();
    if API_SERVICE.split_once('/') == Some(identity(&service)) {
        *service.pointer_mut("/spec/ports/0/port")? = trellis_proto::ports::API.into();
    }
    Some(service)
}

/// Whether the source ranges admit the client, and why. `None` if the Service has none.
pub(super) fn admits(service: &Value, client: IpAddr) -> Option<(bool, String)> {
    let mut ranges: Vec<&str> = items(&service["spec"]["loadBalancerSourceRanges"]).filter_map(Value::as_str).collect();
    if ranges.is_empty() {
        let annotation = service["metadata"]["annotations"][SOURCE_RANGES_ANNOTATION].as_str();
        ranges.extend(annotation.filter(|text| !text.trim().is_empty())?.split(','));
    }
    let allowed =
        ranges.iter().any(|range| range.trim().parse::<IpNetwork>().is_ok_and(|range| range.contains(client)));
    let (verdict, place) = if allowed { ("allowed", "in") } else { ("denied", "outside") };
    Some((allowed, format!("loadBalancerSourceRanges: {verdict}, because {client} is {place} {}", ranges.join(", "))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_virtual_ip_has_the_ports_of_its_service() {
        let services = [("web", "192.0.2.7"), ("kubernetes", "192.0.2.8")].map(|(name, address)| {
            json!({"metadata": {"namespace": "default", "name": name}, "spec": {"ports": [{"port": 443}]},
                "status": {"conditions": [{"type": ASSIGNED, "status": "True", "message": address}]}})
        });
        let port = |address| service_at(&services, address, |_| true)?["spec"]["ports"][0]["port"].as_u64();
        assert_eq!(["192.0.2.7", "192.0.2.8", "192.0.2.9"].map(port), [Some(443), Some(6443), None]);
    }

    #[test]
    fn source_ranges_come_from_the_field_or_else_the_annotation() {
        let allowed = |service: &Value| admits(service, [10, 244, 1, 2].into()).map(|(allowed, _)| allowed);
        let mut service = json!({});
        assert_eq!(allowed(&service), None);
        service["metadata"]["annotations"][SOURCE_RANGES_ANNOTATION] = json!("192.0.2.0/24, 10.244.0.0/16");
        assert_eq!(allowed(&service), Some(true));
        service["spec"]["loadBalancerSourceRanges"] = json!(["192.0.2.0/24"]);
        assert_eq!(allowed(&service), Some(false));
    }
}
