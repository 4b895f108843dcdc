//! Copies changed Services from netd's catalog into the zone.

use std::net::{IpAddr, Ipv6Addr};

use trellis_model::policy::Protocol;

use super::SharedZone;
use super::zone::{Endpoint, Port, Service, Slice, Target};
use crate::kernel::family::Address;
use crate::state::catalog::{Catalog, PortRecord};

impl SharedZone {
    /// Updates the Services with these keys (`namespace/name`), and removes those that the catalog no longer has.
    pub fn sync<'k>(&self, catalog: &Catalog, keys: impl IntoIterator<Item = &'k str>) {
        self.sync_both(catalog, &Catalog::default(), keys);
    }

    /// As [`Self::sync`], with the IPv6 records too.
    pub(crate) fn sync_both<'k>(
        &self,
        ipv4: &Catalog,
        ipv6: &Catalog<Ipv6Addr>,
        keys: impl IntoIterator<Item = &'k str>,
    ) {
        for key in keys {
            if let Some((namespace, name)) = key.split_once('/') {
                self.set(namespace, name, service(ipv4, ipv6, key));
            }
        }
    }
}

fn service(ipv4: &Catalog, ipv6: &Catalog<Ipv6Addr>, key: &str) -> Option<Service> {
    let record = ipv4.service(key)?;
    let cluster_ips: Box<[IpAddr]> = cluster_ip(ipv4, key).into_iter().chain(cluster_ip(ipv6, key)).collect();
    let target = match &record.external_name {
        Some(name) => Target::ExternalName(name.as_str().into()),
        None if record.headless => Target::Headless,
        None if cluster_ips.is_empty() => return None,
        None => Target::ClusterIp(cluster_ips),
    };
    Some(Service { target, ports: ports(&record.ports), slices: slices(ipv4, key).chain(slices(ipv6, key)).collect() })
}

fn cluster_ip(catalog: &Catalog<impl Address>, key: &str) -> Option<IpAddr> {
    catalog.service(key)?.cluster_ip.map(Into::into)
}

fn slices<A: Address>(catalog: &Catalog<A>, key: &str) -> impl Iterator<Item = Slice> {
    let own = cluster_ip(catalog, key);
    catalog.slices(key).filter_map(move |slice| {
        // The endpoint of `kube-dns` is its own ClusterIP, which has a PTR record already.
        let ready = slice.endpoints.iter().filter(|found| found.ready && Some(found.address.into()) != own);
        let endpoints: Vec<Endpoint> = ready
            .map(|found| Endpoint {
                address: found.address.into(),
                hostname: found.hostname.as_deref().map(Into::into),
            })
            .collect();
        (!endpoints.is_empty()).then(|| Slice { ports: ports(&slice.ports), endpoints })
    })
}

fn ports(records: &[PortRecord]) -> Vec<Port> {
    let port = |record: &PortRecord| {
        let protocol =
            Protocol::ALL.into_iter().find(|protocol| protocol.number() == record.protocol).unwrap_or_default();
        Port { name: record.name.as_str().into(), protocol, number: record.port }
    };
    records.iter().map(port).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use hickory_proto::rr::RecordType;
    use serde_json::{from_value, json};

    use super::*;
    use crate::subsystems::dns::tests::{ask, query, summary};

    #[test]
    fn the_zone_follows_the_catalog_and_publishes_ready_endpoints() {
        let (mut catalog, zone) = (Catalog::default(), SharedZone::default());
        let lookup = |catalog: &mut Catalog, name: &str| {
            zone.sync(catalog, catalog.clone().take_changed().iter().map(String::as_str));
            summary(&ask(&zone.read(), &query(&format!("{name}.shop.svc.cluster.local"), RecordType::A)))
        };
        let slice = json!({"addressType": "IPv4", "metadata": {"labels": {"kubernetes.io/service-name": "db"}},
            "endpoints": [{"addresses": ["10.244.1.7"], "hostname": "db-0"}, {"addresses": ["10.244.1.8"]},
                {"addresses": ["10.244.1.9"], "conditions": {"ready": false}}]});
        catalog.set_slice("shop/db-x", Some(&from_value(slice).unwrap()));
        assert_eq!(lookup(&mut catalog, "db"), "NXDomain");
        for (cluster_ip, addresses) in [("None", "10.244.1.7, 10.244.1.8"), ("10.96.0.5", "10.96.0.5")] {
            catalog.set_service("shop/db", Some(&from_value(json!({"spec": {"clusterIP": cluster_ip}})).unwrap()));
            assert_eq!(lookup(&mut catalog, "db"), addresses);
            assert_eq!(lookup(&mut catalog, "db-0.db"), "10.244.1.7");
            assert_eq!(lookup(&mut catalog, "10-244-1-8.db"), "10.244.1.8");
            assert_eq!(lookup(&mut catalog, "10-244-1-9.db"), "NXDomain");
        }
        catalog.set_service("shop/db", None);
        assert_eq!(lookup(&mut catalog, "db"), "NXDomain");
    }
}
