//! Endpoints.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EndpointSubset, Endpoints};

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;
use crate::validate::{endpoints, port_number};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("ENDPOINTS"), Column::new("AGE")];

impl Strategy for Endpoints {
    const INFO: ResourceInfo =
        ResourceInfo { short_names: &["ep"], ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS) };

    fn set_defaults(&mut self) {
        for port in self.subsets.iter_mut().flatten().flat_map(|subset| subset.ports.iter_mut().flatten()) {
            port.protocol.get_or_insert_with(|| "TCP".to_owned());
        }
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        for (i, subset) in self.subsets.iter().flatten().enumerate() {
            validate_subset(subset, &Path::new("subsets").index(i), out);
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        // Addresses times ports can be large, and only three are shown.
        const SHOWN: usize = 3;
        let (mut shown, mut total) = (Vec::new(), 0);
        for subset in self.subsets.iter().flatten() {
            let addresses = subset.addresses.as_deref().unwrap_or_default();
            let mut suffixes: Vec<String> = subset.ports.iter().flatten().map(|p| format!(":{}", p.port)).collect();
            if suffixes.is_empty() {
                suffixes.push(String::new());
            }
            total += addresses.len() * suffixes.len();
            let all = suffixes.iter().flat_map(|suffix| addresses.iter().map(move |a| format!("{}{suffix}", a.ip)));
            shown.extend(all.take(SHOWN - shown.len()));
        }
        let more = if total > SHOWN { format!(" + {} more...", total - SHOWN) } else { String::new() };
        vec![table::name(&self.metadata), table::or_none(shown.join(",") + &more), table::age_of(&self.metadata, now)]
    }
}

fn validate_subset(subset: &EndpointSubset, path: &Path, out: &mut Vec<FieldError>) {
    let lists = [("addresses", &subset.addresses), ("notReadyAddresses", &subset.not_ready_addresses)];
    if lists.iter().all(|(_, list)| list.as_ref().is_none_or(Vec::is_empty)) {
        out.push(FieldError::required(path, "must specify `addresses` or `notReadyAddresses`"));
    }
    for (field, list) in lists {
        for (i, address) in list.iter().flatten().enumerate() {
            let path = path.child(field).index(i);
            endpoints::routable_ip(&address.ip, &path.child("ip"), out);
            endpoints::location(address.hostname.as_deref(), address.node_name.as_deref(), &path, out);
        }
    }
    let ports = subset.ports.as_deref().unwrap_or_default();
    for (i, port) in ports.iter().enumerate() {
        let path = path.child("ports").index(i);
        let name = (port.name.as_deref(), ports.len() > 1);
        endpoints::port(name, port.protocol.as_deref(), port.app_protocol.as_deref(), &path, out);
        port_number(out, &path.child("port"), port.port);
    }
}
