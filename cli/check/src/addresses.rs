//! Fixed addresses, compared with the cluster's ranges and its pool of virtual IPs.

use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;
use serde_json::Value;
use trellis_model::k8s_openapi::api::core::v1::Service;
use trellis_model::settings::{BUILTIN_LOAD_BALANCER, LOAD_BALANCER_POOL};
use trellis_model::warnings::rules::{self as shared, Finding};
use trellis_model::{AnyObject, service, virtual_ip, warnings};

use crate::inventory::Inventory;
use crate::object::Object;
use crate::{placeholders, rules};

const K3S_PREFIXES: [&str; 2] = ["10.42.", "10.43."];

/// Addresses from k3s' ranges: in the fields that the server checks, or else in an application's configuration.
pub(crate) fn of_k3s(object: &Object, typed: &AnyObject, inventory: &Inventory<'_>) -> Vec<Finding> {
    let mut found = warnings::k3s_addresses(typed, || inventory.ranges().collect());
    let field = match typed {
        AnyObject::ConfigMap(_) => "data",
        _ if found.is_empty() && object.is_workload() => "spec",
        _ => return found,
    };
    found.extend(in_text(&object.manifest[field], field, inventory));
    found
}

/// The first address from k3s' ranges in any string below `value`, unless the cluster has that range too.
pub(crate) fn in_text(value: &Value, path: &str, inventory: &Inventory<'_>) -> Option<Finding> {
    let (rest, network) = search(value, inventory)?;
    let shown = if network.prefix() == 32 { network.ip().to_string() } else { network.to_string() };
    let why = format!("mentions {shown}, which is in a default range of k3s, but not in a range of this cluster");
    Some(shared::K3S_ADDRESS.at(format!("{path}{rest}"), why))
}

fn search(value: &Value, inventory: &Inventory<'_>) -> Option<(String, Ipv4Network)> {
    let is_foreign = |network: &Ipv4Network| !inventory.ranges().any(|own| own.overlaps(*network));
    match value {
        Value::String(text) => k3s_networks(text).find(is_foreign).map(|network| (String::new(), network)),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .find_map(|(i, item)| search(item, inventory).map(|(rest, network)| (format!("[{i}]{rest}"), network))),
        // A `clusterIP` has a rule of its own.
        Value::Object(fields) => fields
            .iter()
            .filter(|(key, _)| *key != "clusterIP")
            .find_map(|(key, item)| search(item, inventory).map(|(rest, network)| (format!(".{key}{rest}"), network))),
        _ => None,
    }
}

fn k3s_networks(text: &str) -> impl Iterator<Item = Ipv4Network> {
    let continues_word = |c: char| c.is_ascii_alphanumeric() || c == '.';
    let starts = K3S_PREFIXES.into_iter().flat_map(move |prefix| text.match_indices(prefix));
    starts.filter(move |(at, _)| !text[..*at].ends_with(continues_word)).filter_map(move |(at, _)| {
        let word = text[at..].split(|c: char| !c.is_ascii_digit() && c != '.' && c != '/').next()?;
        let word = word.trim_end_matches('.');
        let (address, prefix) = word.split_once('/').unwrap_or((word, ""));
        Ipv4Network::new(address.parse().ok()?, prefix.parse().unwrap_or(32)).ok()
    })
}

pub(crate) fn of_service(service: &Service, inventory: &Inventory<'_>, out: &mut Vec<Finding>) {
    let Some(spec) = &service.spec else { return };
    out.extend(service::cluster_ip(spec).and_then(|address| cluster_ip("spec.clusterIP", address, inventory)));
    if let Some(class) = &spec.load_balancer_class {
        if inventory.settings.get(&BUILTIN_LOAD_BALANCER) {
            let why = format!("only the load balancer of the class {class} gives this Service an address");
            out.push(rules::BALANCER.at("spec.loadBalancerClass", why));
        }
    } else if let Some(request) = virtual_ip::requests(service).next() {
        let field = match request.is_annotation() {
            true => format!("metadata.annotations[{}]", request.source),
            false => request.source.to_owned(),
        };
        out.extend(balancer_address(&field, request.text, inventory));
    }
}

pub(crate) fn cluster_ip(field: &str, address: Ipv4Addr, inventory: &Inventory<'_>) -> Option<Finding> {
    let ranges = &inventory.service_ranges;
    // Before feature level 3, a cluster does not publish its range.
    if ranges.is_empty() {
        let unknown = rules::UNVERIFIED.at(field, "the cluster's Service range is unknown");
        return inventory.unread(rules::evidence(rules::CLUSTER_IP)).or(Some(unknown));
    }
    let listed = || ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let is_inside = ranges.iter().any(|range| range.contains(address));
    (!is_inside)
        .then(|| rules::CLUSTER_IP.at(field, format!("the fixed address is outside the Service range {}", listed())))
}

/// `requested` lists addresses, of which Trellis assigns the first IPv4 one.
pub(crate) fn balancer_address(field: &str, requested: &str, inventory: &Inventory<'_>) -> Option<Finding> {
    if requested.is_empty() || !inventory.settings.get(&BUILTIN_LOAD_BALANCER) {
        return None;
    }
    if placeholders::in_string(requested) {
        return Some(rules::BALANCER_ADDRESS.at(field, format!("requests the address {requested}")));
    }
    let Some(address) = requested.split(',').find_map(|entry| entry.trim().parse::<Ipv4Addr>().ok()) else {
        let rule = if requested.contains(':') { shared::IPV6 } else { rules::BALANCER_ADDRESS };
        return Some(rule.at(field, format!("{requested:?} has no IPv4 address")));
    };
    let is_in_pool = inventory.settings.get(&LOAD_BALANCER_POOL).addresses().contains(&address);
    (!is_in_pool).then(|| rules::BALANCER_ADDRESS.at(field, format!("{address} is not in load-balancer-pool")))
}
