//! Strict validation of IP addresses and CIDRs, which refuses values that programs interpret in different ways.
//!
//! It is separate from the kinds' validation, because controllers and restores must be able to copy such a value from
//! an object that an earlier release stored.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::AnyObject;
use crate::field::{FieldError, Path};
use crate::warnings::fixed_addresses;

/// The problems of the ambiguous values in `object` that `old` does not have, in any position.
pub fn ambiguous_addresses(object: &AnyObject, old: Option<&AnyObject>) -> Vec<FieldError> {
    let mut ambiguous: Vec<_> =
        addresses(object).into_iter().filter_map(|(field, text)| Some((field, text, problem(text.trim())?))).collect();
    if let Some(old) = old
        && !ambiguous.is_empty()
    {
        let stored: BTreeSet<&str> = addresses(old).into_iter().map(|(_, text)| text).collect();
        ambiguous.retain(|(_, text, _)| !stored.contains(text));
    }
    ambiguous.into_iter().map(|(field, text, why)| FieldError::invalid(&Path::new(&field), text, &why)).collect()
}

/// `None` also for what does not parse, which the kind's validation reports.
fn problem(text: &str) -> Option<String> {
    let Some((_, length)) = text.split_once('/') else {
        let address: IpAddr = text.parse().ok()?;
        let plain = address.to_canonical();
        return (plain != address).then(|| format!("must not be an IPv4-mapped IPv6 address; use {plain}"));
    };
    let cidr: IpNetwork = text.parse().ok()?;
    let (network, prefix) = (cidr.network(), cidr.prefix());
    if cidr.ip().to_canonical() != cidr.ip() {
        Some("must not have an IPv4-mapped IPv6 address".to_owned())
    } else if length != prefix.to_string() {
        Some(format!("the prefix length must be written as {prefix}"))
    } else if cidr.ip() != network {
        Some(format!("must not have bits set beyond the prefix length; the network is {network}/{prefix}"))
    } else {
        None
    }
}

/// A list's path, the field in each of its items, and the values.
fn listed<'a>(list: &str, field: &str, values: impl Iterator<Item = &'a str>) -> Vec<(String, &'a str)> {
    values.enumerate().map(|(i, value)| (format!("{list}[{i}]{field}"), value)).collect()
}

fn strings<'a>(list: &str, values: Option<&'a Vec<String>>) -> Vec<(String, &'a str)> {
    listed(list, "", values.into_iter().flatten().map(String::as_str))
}

fn addresses(object: &AnyObject) -> Vec<(String, &str)> {
    const INGRESS: &str = "status.loadBalancer.ingress";
    let mut found = fixed_addresses(object);
    match object {
        AnyObject::Service(service) => {
            if let Some(spec) = &service.spec {
                found.extend(strings("spec.externalIPs", spec.external_ips.as_ref()));
                found.extend(strings("spec.loadBalancerSourceRanges", spec.load_balancer_source_ranges.as_ref()));
            }
            let points = service.status.iter().filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref());
            found.extend(listed(INGRESS, ".ip", points.flatten().map(|point| point.ip.as_deref().unwrap_or(""))));
        }
        AnyObject::Ingress(ingress) => {
            let points = ingress.status.iter().filter_map(|status| status.load_balancer.as_ref()?.ingress.as_ref());
            found.extend(listed(INGRESS, ".ip", points.flatten().map(|point| point.ip.as_deref().unwrap_or(""))));
        }
        AnyObject::Node(node) => {
            found.extend(strings("spec.podCIDRs", node.spec.as_ref().and_then(|spec| spec.pod_cidrs.as_ref())));
        }
        AnyObject::Endpoints(endpoints) => {
            for (i, subset) in endpoints.subsets.iter().flatten().enumerate() {
                for (name, list) in
                    [("addresses", &subset.addresses), ("notReadyAddresses", &subset.not_ready_addresses)]
                {
                    let values = list.iter().flatten().map(|address| address.ip.as_str());
                    found.extend(listed(&format!("subsets[{i}].{name}"), ".ip", values));
                }
            }
        }
        AnyObject::EndpointSlice(slice) => {
            for (i, endpoint) in slice.endpoints.iter().flatten().enumerate() {
                found.extend(strings(&format!("endpoints[{i}].addresses"), Some(&endpoint.addresses)));
            }
        }
        _ => {}
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::Resource;

    fn object(kind: Resource, manifest: Value) -> AnyObject {
        AnyObject::from_value(kind, &manifest).unwrap().0
    }

    #[test]
    fn only_ambiguous_values_are_refused() {
        for text in ["10.0.0.1", "2001:DB8::1", "10.0.0.0/8", "0.0.0.0/0", "::/0", "10.0.0.1/32"] {
            assert_eq!(problem(text), None);
        }
        for text in ["::ffff:10.0.0.1", "::ffff:10.0.0.0/104", "10.0.0.1/8", "10.0.0.0/08", "10.0.0.0/255.0.0.0"] {
            assert!(problem(text).is_some(), "{text}");
        }
    }

    #[test]
    fn each_kind_names_the_field() {
        let ip = "::ffff:10.0.0.1";
        for (kind, manifest, field) in [
            (Resource::Pod, json!({"spec": {"hostAliases": [{"ip": ip}]}}), "spec.hostAliases[0].ip"),
            (Resource::Service, json!({"spec": {"externalIPs": [ip]}}), "spec.externalIPs[0]"),
            (Resource::Node, json!({"spec": {"podCIDRs": ["10.0.0.1/24"]}}), "spec.podCIDRs[0]"),
            (Resource::Endpoints, json!({"subsets": [{"addresses": [{"ip": ip}]}]}), "subsets[0].addresses[0].ip"),
            (Resource::EndpointSlice, json!({"endpoints": [{"addresses": [ip]}]}), "endpoints[0].addresses[0]"),
        ] {
            assert_eq!(ambiguous_addresses(&object(kind, manifest), None)[0].field, field);
        }
    }

    #[test]
    fn a_stored_value_may_stay_and_move() {
        let policy = |cidrs: &[&str]| {
            let peers: Vec<Value> = cidrs.iter().map(|cidr| json!({"ipBlock": {"cidr": cidr}})).collect();
            object(Resource::NetworkPolicy, json!({"spec": {"egress": [{"to": peers}]}}))
        };
        let problems = ambiguous_addresses(&policy(&["10.0.0.2/8", "10.0.0.1/8"]), Some(&policy(&["10.0.0.1/8"])));
        let fields: Vec<String> = problems.into_iter().map(|problem| problem.field).collect();
        assert_eq!(fields, ["spec.egress[0].to[0].ipBlock.cidr"]);
    }
}
