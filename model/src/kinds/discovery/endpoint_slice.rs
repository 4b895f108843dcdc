//! EndpointSlice.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::validate::common::required_one_of;
use crate::validate::{IMMUTABLE, complain, endpoints, port_number};
use crate::{names, table};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("ADDRESSTYPE"),
    Column::new("PORTS"),
    Column::new("ENDPOINTS"),
    Column::new("AGE"),
];
const MAX_ENDPOINTS: usize = 1000;
const MAX_ADDRESSES: usize = 100;
const MAX_PORTS: usize = 20_000;

impl Strategy for EndpointSlice {
    const INFO: ResourceInfo =
        ResourceInfo { has_generation: true, ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS) };

    fn set_defaults(&mut self) {
        // Clients generated for earlier versions of Kubernetes require the field.
        self.endpoints.get_or_insert_default();
        for port in self.ports.iter_mut().flatten() {
            port.name.get_or_insert_default();
            port.protocol.get_or_insert_with(|| "TCP".to_owned());
        }
    }

    fn spec_changed(&self, old: &Self) -> bool {
        (&self.endpoints, &self.ports, &self.metadata.labels) != (&old.endpoints, &old.ports, &old.metadata.labels)
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        required_one_of(out, &Path::new("addressType"), &self.address_type, &["FQDN", "IPv4", "IPv6"]);
        let all = self.endpoints.as_deref().unwrap_or_default();
        if all.len() > MAX_ENDPOINTS {
            out.push(FieldError::too_many(&Path::new("endpoints"), all.len(), MAX_ENDPOINTS));
        } else {
            for (i, endpoint) in all.iter().enumerate() {
                validate_endpoint(endpoint, &self.address_type, &Path::new("endpoints").index(i), out);
            }
        }
        let ports = self.ports.as_deref().unwrap_or_default();
        if ports.len() > MAX_PORTS {
            return out.push(FieldError::too_many(&Path::new("ports"), ports.len(), MAX_PORTS));
        }
        let mut seen = BTreeSet::new();
        for (i, port) in ports.iter().enumerate() {
            let (path, name) = (Path::new("ports").index(i), port.name.as_deref().unwrap_or_default());
            endpoints::port((Some(name), false), port.protocol.as_deref(), port.app_protocol.as_deref(), &path, out);
            if !seen.insert(name) {
                out.push(FieldError::duplicate(&path.child("name"), name));
            }
            if let Some(number) = port.port {
                port_number(out, &path.child("port"), number);
            }
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        if self.address_type != old.address_type {
            out.push(FieldError::invalid(&Path::new("addressType"), self.address_type.as_str(), IMMUTABLE));
        }
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        let why = match manifest["addressType"].as_str() {
            Some("IPv6") => "IPv6 endpoints receive no traffic, because the cluster has no IPv6",
            Some("FQDN") => "FQDN endpoints receive no traffic; Trellis routes only to IP addresses",
            _ => return,
        };
        out.push(format!("addressType: {why}"));
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let ports = self.ports.iter().flatten().map(|p| p.port.map_or_else(|| table::text(&p.name), |n| n.to_string()));
        let addresses: Vec<String> = self.endpoints.iter().flatten().flat_map(|e| &e.addresses).cloned().collect();
        vec![
            table::name(&self.metadata),
            self.address_type.clone(),
            table::abbreviated(&ports.collect::<Vec<_>>()),
            table::abbreviated(&addresses),
            table::age_of(&self.metadata, now),
        ]
    }
}

fn validate_endpoint(endpoint: &Endpoint, address_type: &str, path: &Path, out: &mut Vec<FieldError>) {
    let list = path.child("addresses");
    match endpoint.addresses.len() {
        0 => out.push(FieldError::required(&list, "must contain at least 1 address")),
        1..=MAX_ADDRESSES => {}
        more => return out.push(FieldError::too_many(&list, more, MAX_ADDRESSES)),
    }
    for (i, address) in endpoint.addresses.iter().enumerate() {
        let path = list.index(i);
        match address_type {
            "FQDN" => complain(out, &path, address, names::check_dns1123_subdomain(address.trim_end_matches('.'))),
            "IPv4" | "IPv6" => {
                let parsed = endpoints::routable_ip(address, &path, out);
                if parsed.is_some_and(|ip| ip.is_ipv4() != (address_type == "IPv4")) {
                    out.push(FieldError::invalid(
                        &path,
                        address.as_str(),
                        &format!("must be an {address_type} address"),
                    ));
                }
            }
            _ => {}
        }
    }
    endpoints::location(endpoint.hostname.as_deref(), endpoint.node_name.as_deref(), path, out);
}
