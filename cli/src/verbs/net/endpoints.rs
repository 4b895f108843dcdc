//! The endpoints that a Pod's new connection to a Service can go to, chosen as netd chooses them.

use std::net::IpAddr;

use trellis_client::k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use trellis_client::object::{Named, Parts, items, text};
use trellis_model::dual_stack::IpFamily;
use trellis_model::service::cluster_ips;

const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Endpoint {
    pub address: IpAddr,
    pub port: u16,
}

#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub endpoints: Vec<Endpoint>,
    /// None is ready, so these are the terminating ones that still serve.
    pub terminating: bool,
    /// Why some endpoints are not considered.
    pub notes: Vec<String>,
}

/// `node` is the client's. A client of a headless Service connects to any ready address that it finds in DNS.
pub(crate) fn select(
    service: &Service,
    slices: &[EndpointSlice],
    port_name: &str,
    node: &str,
    family: IpFamily,
) -> Selection {
    let mut selection = Selection::default();
    let is_proxied = cluster_ips(service.spec()).next().is_some();
    if is_proxied && let Some(proxy) = service.labels().get(PROXY_NAME_LABEL) {
        selection.notes.push(format!("the label {PROXY_NAME_LABEL} leaves this Service to the proxy {proxy:?}"));
        return selection;
    }
    let is_local = is_proxied && text(&service.spec().internal_traffic_policy) == "Local";
    if is_local {
        selection.notes.push(format!("internalTrafficPolicy is Local, so only endpoints on node {node} are used"));
    }
    let mut terminating = Vec::new();
    for slice in slices {
        if is_proxied && slice.labels().contains_key(HEADLESS_LABEL) {
            let name = slice.name();
            selection
                .notes
                .push(format!("EndpointSlice {name:?} has the label {HEADLESS_LABEL}, so it gets no traffic"));
            continue;
        }
        let target = items(&slice.ports).find(|port| text(&port.name) == port_name);
        let Some(port) = target.and_then(|port| u16::try_from(port.port?).ok()) else { continue };
        for endpoint in
            slice.endpoints.iter().flatten().filter(|endpoint| !is_local || text(&endpoint.node_name) == node)
        {
            let Some(address) = endpoint.addresses.first().and_then(|text| text.parse().ok()) else { continue };
            if IpFamily::of(address) != family {
                continue;
            }
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            if conditions.ready != Some(false) {
                selection.endpoints.push(Endpoint { address, port });
            } else if is_proxied && conditions.terminating == Some(true) && conditions.serving != Some(false) {
                terminating.push(Endpoint { address, port });
            }
        }
    }
    if selection.endpoints.is_empty() {
        (selection.endpoints, selection.terminating) = (terminating, true);
    }
    selection
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::object::typed;

    #[test]
    fn the_traffic_policy_and_the_labels_narrow_the_endpoints() {
        let leaving = json!({"ready": false, "serving": true, "terminating": true});
        let slice = json!({"ports": [{"port": 8080}], "endpoints": [
            {"addresses": ["10.244.1.2"], "nodeName": "n1"},
            {"addresses": ["fd42::af4:102"], "nodeName": "n1"},
            {"addresses": ["10.244.2.2"], "nodeName": "n2"},
            {"addresses": ["10.244.3.2"], "nodeName": "n3", "conditions": leaving},
        ]});
        let selected = |service: &Value, slice: &Value, node: &str| {
            let endpoints =
                select(&typed(service).unwrap(), &[typed(slice).unwrap()], "", node, IpFamily::V4).endpoints;
            endpoints.iter().map(|endpoint| endpoint.address.to_string()).collect::<Vec<_>>().join(" ")
        };
        let service = |ip: &str, policy: &str| json!({"spec": {"clusterIP": ip, "internalTrafficPolicy": policy}});
        let (mut cluster, local) = (service("10.96.0.5", "Cluster"), service("10.96.0.5", "Local"));
        assert_eq!(selected(&cluster, &slice, "n4"), "10.244.1.2 10.244.2.2");
        assert_eq!(["n1", "n3", "n4"].map(|node| selected(&local, &slice, node)), ["10.244.1.2", "10.244.3.2", ""]);

        let mut headless = slice.clone();
        headless["metadata"]["labels"][HEADLESS_LABEL] = json!("");
        assert_eq!(selected(&service("None", "Local"), &headless, "n4"), "10.244.1.2 10.244.2.2");
        assert_eq!(selected(&cluster, &headless, "n1"), "");
        cluster["metadata"]["labels"][PROXY_NAME_LABEL] = json!("other");
        assert_eq!(selected(&cluster, &slice, "n1"), "");
    }
}
