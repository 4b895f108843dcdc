//! How a Service treats a Pod that connects to its virtual IP.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use trellis_client::k8s_openapi::api::core::v1::Service;
use trellis_client::object::{Named, Parts, items};
use trellis_model::virtual_ip::{API_SERVICE, ASSIGNED};

use crate::verbs::service_condition;

const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// The Service that has this virtual IP, with the ports and the traffic policy that apply there. Of several, it is
/// the one that `has_port`.
pub(super) fn service_at(services: &[Service], address: &str, has_port: impl Fn(&Service) -> bool) -> Option<Service> {
    let has_address = |one: &&Service| service_condition(one, ASSIGNED).is_some_and(|found| found.message == address);
    let mut service = services.iter().filter(has_address).min_by_key(|service| !has_port(service))?.clone();
    let is_api = API_SERVICE.split_once('/') == Some((service.namespace(), service.name()));
    let spec = service.spec.get_or_insert_default();
    // Neither traffic policy restricts a Pod at a load balancer address.
    spec.internal_traffic_policy = None;
    if is_api {
        spec.ports.as_mut()?.first_mut()?.port = trellis_proto::ports::API.into();
    }
    Some(service)
}

/// Whether the source ranges admit the client, and why. `None` if the Service has none.
pub(super) fn admits(service: &Service, client: IpAddr) -> Option<(bool, String)> {
    let mut ranges: Vec<&str> = items(&service.spec().load_balancer_source_ranges).map(String::as_str).collect();
    if ranges.is_empty() {
        ranges.extend(service.annotation(SOURCE_RANGES_ANNOTATION).filter(|text| !text.trim().is_empty())?.split(','));
    }
    let allowed =
        ranges.iter().any(|range| range.trim().parse::<IpNetwork>().is_ok_and(|range| range.contains(client)));
    let (verdict, place) = if allowed { ("allowed", "in") } else { ("denied", "outside") };
    Some((allowed, format!("loadBalancerSourceRanges: {verdict}, because {client} is {place} {}", ranges.join(", "))))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::object::typed;

    #[test]
    fn a_virtual_ip_has_the_ports_of_its_service() {
        let services = [("web", "192.0.2.7"), ("kubernetes", "192.0.2.8")].map(|(name, address)| {
            json!({"metadata": {"namespace": "default", "name": name}, "spec": {"ports": [{"port": 443}]},
                "status": {"conditions": [{"type": ASSIGNED, "status": "True", "message": address}]}})
        });
        let services = services.map(|service| typed(&service).unwrap());
        let port = |address| Some(service_at(&services, address, |_| true)?.spec?.ports?[0].port);
        assert_eq!(["192.0.2.7", "192.0.2.8", "192.0.2.9"].map(port), [Some(443), Some(6443), None]);
    }

    #[test]
    fn source_ranges_come_from_the_field_or_else_the_annotation() {
        let allowed =
            |service: &Value| admits(&typed(service).unwrap(), [10, 244, 1, 2].into()).map(|(allowed, _)| allowed);
        let mut service = json!({});
        assert_eq!(allowed(&service), None);
        service["metadata"]["annotations"][SOURCE_RANGES_ANNOTATION] = json!("192.0.2.0/24, 10.244.0.0/16");
        assert_eq!(allowed(&service), Some(true));
        service["spec"]["loadBalancerSourceRanges"] = json!(["192.0.2.0/24"]);
        assert_eq!(allowed(&service), Some(false));
    }
}
