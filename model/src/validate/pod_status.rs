//! Validation of the addresses in a Pod's status.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PodStatus;

use super::endpoints;
use crate::dual_stack::IpFamily;
use crate::field::{FieldError, Path};

pub(crate) fn addresses(status: &PodStatus, out: &mut Vec<FieldError>) {
    let mut pod_ips: Vec<&str> = status.pod_ips.iter().flatten().map(|entry| entry.ip.as_str()).collect();
    if pod_ips.is_empty() {
        pod_ips.extend(status.pod_ip.as_deref().filter(|ip| !ip.is_empty()));
    }
    one_per_family(&pod_ips, &Path::new("status.podIPs"), out);

    let list = Path::new("status.hostIPs");
    let host_ips: Vec<&str> = status.host_ips.iter().flatten().map(|entry| entry.ip.as_str()).collect();
    if let Some(first) = host_ips.first().filter(|first| status.host_ip.as_deref() != Some(**first)) {
        out.push(FieldError::invalid(&list.index(0).child("ip"), *first, "must be equal to `hostIP`"));
    }
    one_per_family(&host_ips, &list, out);
}

fn one_per_family(addresses: &[&str], list: &Path, out: &mut Vec<FieldError>) {
    let mut seen = BTreeSet::new();
    let mut is_repeated = addresses.len() > 2;
    for (i, text) in addresses.iter().enumerate().take(2) {
        if let Some(address) = endpoints::ip(text, &list.index(i), out) {
            is_repeated |= !seen.insert(IpFamily::of(address));
        }
    }
    if is_repeated {
        out.push(FieldError::invalid(list, addresses, "may specify no more than one IP for each IP family"));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_and_its_host_have_one_address_in_each_family() {
        let [four, other, six] = ["10.0.0.1", "10.0.0.2", "fd42::1"].map(|ip| json!({"ip": ip}));
        for (status, expected) in [
            (json!({"podIP": "10.0.0.1", "podIPs": [four, six], "hostIP": "fd42::1", "hostIPs": [six, four]}), ""),
            (json!({"podIP": "", "hostIP": "10.0.0.1"}), ""),
            (json!({"podIP": "pod"}), "status.podIPs[0]"),
            (json!({"podIPs": [four, other]}), "status.podIPs"),
            (json!({"podIPs": [four, six, other]}), "status.podIPs"),
            (json!({"hostIP": "10.0.0.2", "hostIPs": [four]}), "status.hostIPs[0].ip"),
            (json!({"hostIP": "10.0.0.1", "hostIPs": [four, other]}), "status.hostIPs"),
        ] {
            let mut errors = Vec::new();
            addresses(&serde_json::from_value(status.clone()).unwrap(), &mut errors);
            assert_eq!(errors.into_iter().map(|error| error.field).collect::<String>(), expected, "{status}");
        }
    }
}
