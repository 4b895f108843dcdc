//! Warns about a Service's IPv6 addresses that are not written in the usual way. Kubernetes stores them as written too.

use std::net::{IpAddr, Ipv6Addr};

use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::core::v1::ServiceSpec;

pub(super) fn warnings(spec: &ServiceSpec) -> Vec<String> {
    let path = Path::new("spec");
    let mut warnings = Vec::new();
    for (field, values) in [
        ("clusterIPs", &spec.cluster_ips),
        ("externalIPs", &spec.external_ips),
        ("loadBalancerSourceRanges", &spec.load_balancer_source_ranges),
    ] {
        for (i, text) in values.iter().flatten().enumerate() {
            warnings.extend(warning(&path.child(field).index(i), text));
        }
    }
    warnings.extend(spec.load_balancer_ip.as_ref().and_then(|text| warning(&path.child("loadBalancerIP"), text)));
    warnings
}

/// `text` is an address or a CIDR.
fn warning(path: &Path, text: &str) -> Option<String> {
    let written = text.trim().split('/').next()?;
    let address: Ipv6Addr = written.parse().ok()?;
    let is_unusual = matches!(address.to_canonical(), IpAddr::V6(_)) && address.to_string() != written;
    is_unusual.then(|| format!("{path}: write {written} as {address}, its canonical form (RFC 5952)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unusual_ipv6_notation_gets_a_warning() {
        let list = |texts: &[&str]| Some(texts.iter().map(ToString::to_string).collect());
        let spec = ServiceSpec {
            cluster_ips: list(&["10.96.0.5", "FD00:1AB:2:0::0005"]),
            external_ips: list(&["2001:db8::1"]),
            load_balancer_source_ranges: list(&[" ::/0", "2001:db8:0::/48"]),
            ..ServiceSpec::default()
        };
        let expected = [
            "spec.clusterIPs[1]: write FD00:1AB:2:0::0005 as fd00:1ab:2::5, its canonical form (RFC 5952)",
            "spec.loadBalancerSourceRanges[1]: write 2001:db8:0:: as 2001:db8::, its canonical form (RFC 5952)",
        ];
        assert_eq!(warnings(&spec), expected);
    }
}
