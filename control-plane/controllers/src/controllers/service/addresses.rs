//! The objects that describe cluster IPs: an IPAddress for each one in use, and the ServiceCIDRs that they come from.
//!
//! Admission allocates the addresses; these controllers follow.

use std::any::Any;
use std::net::IpAddr;

use ipnetwork::Ipv6Network;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::{IPAddress, IPAddressSpec, ParentReference, ServiceCIDR, ServiceCIDRSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use trellis_apiserver::cluster_config::ClusterConfig;
use trellis_model::Resource;
use trellis_model::defaults::add_finalizer;
use trellis_model::dual_stack::{IpFamily, Ranges};
use trellis_model::service::{ALLOCATOR_LABEL, cluster_ips, is_allocator_record, ranges};
use trellis_model::settings::Settings;
use trellis_store::Store;

use crate::reconcile::{Cache, Context, Controller, Index, Item, ObjectKey, Plan, Watch, Write};

const DEFAULT_NAME: &str = "kubernetes";
/// Holds a deleted ServiceCIDR while a Service has an address that no other range covers.
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";

const BY_IP: Index<Service> = Index::new("cluster-ip", |service| ips_of(service).map(|ip| ip.to_string()).collect());

fn ips_of(service: &Item<Service>) -> impl Iterator<Item = IpAddr> {
    service.object.spec.iter().flat_map(cluster_ips)
}

/// Keeps one IPAddress for each cluster IP.
#[derive(Debug)]
pub(crate) struct IpAddressController;

impl Controller for IpAddressController {
    fn name(&self) -> &'static str {
        "ipaddress-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        let of_service = |service: &Item<Service>, _: &Cache| {
            ips_of(service).map(|ip| ObjectKey::new(Resource::IPAddress, "", ip.to_string())).collect()
        };
        vec![Watch::primary::<IPAddress>(), Watch::indexed(&BY_IP), Watch::mapped::<Service>(of_service)]
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let wanted = cx.cache.indexed(&BY_IP, &key.name).next().map(|service| record(&key.name, service));
        let Some(found) = cx.cache.by_key::<IPAddress>(key) else {
            return Plan::new(wanted.map(|address| Write::Create(address.into())));
        };
        // The parent is immutable, so a record of another Service is deleted and then created anew.
        let is_stale = wanted.is_none_or(|wanted| wanted.spec != found.object.spec);
        Plan::new((is_stale && is_allocator_record(&found.object.metadata)).then(|| found.delete()))
    }
}

fn record(ip: &str, service: &Item<Service>) -> IPAddress {
    let family = ip.parse().map_or(IpFamily::V4, IpFamily::of);
    let labels = [ALLOCATOR_LABEL, ("ipaddress.kubernetes.io/ip-family", family.name())];
    let labels = Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    let parent_ref = ParentReference {
        group: None,
        resource: Resource::Service.plural().to_owned(),
        namespace: Some(service.namespace().to_owned()),
        name: service.name().to_owned(),
    };
    IPAddress {
        metadata: ObjectMeta { name: Some(ip.to_owned()), labels, ..ObjectMeta::default() },
        spec: IPAddressSpec { parent_ref },
    }
}

/// The Service range that `cluster init` was given.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct InitialRange(Option<String>);

impl InitialRange {
    /// Reads it from the cluster's configuration.
    pub fn read(store: &Store) -> Self {
        Self(ClusterConfig::read(store).map(|config| config.service_cidr))
    }
}

/// Creates the ServiceCIDR `kubernetes`, and keeps the finalizer and the Ready condition of every ServiceCIDR.
#[derive(Debug, Default)]
pub(crate) struct ServiceCidrController {
    initial: InitialRange,
    ipv6: Option<Ipv6Network>,
}

/// The deleted ServiceCIDRs, which a change to a Service or to another range may release.
fn terminating<T>(_: &Item<T>, cache: &Cache) -> Vec<ObjectKey> {
    let deleted = cache.all::<ServiceCIDR>().filter(|item| item.deleting());
    deleted.map(|item| ObjectKey::new(Resource::ServiceCIDR, "", item.name())).collect()
}

impl Controller for ServiceCidrController {
    fn name(&self) -> &'static str {
        "service-cidr-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<ServiceCIDR>(),
            Watch::mapped::<ServiceCIDR>(terminating),
            Watch::mapped::<Service>(terminating),
        ]
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        if let Some(range) = input.downcast_ref::<InitialRange>().filter(|range| **range != self.initial) {
            self.initial = range.clone();
            self.start(cx);
        }
        if let Some(settings) = input.downcast_ref::<Settings>() {
            let ipv6 = settings.ipv6().map(Ranges::services);
            if std::mem::replace(&mut self.ipv6, ipv6) != ipv6 {
                self.start(cx);
            }
        }
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        cx.enqueue(ObjectKey::new(Resource::ServiceCIDR, "", DEFAULT_NAME));
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(item) = cx.cache.by_key::<ServiceCIDR>(key) else {
            let range = self.initial.0.clone().filter(|_| *key.name == *DEFAULT_NAME);
            return Plan::new(range.map(|range| Write::Create(default_object(&range).into())));
        };
        let mut object = item.object.clone();
        if !item.deleting() {
            add_finalizer(&mut object.metadata, FINALIZER);
            if *key.name == *DEFAULT_NAME && !ranges(&object).any(|range| range.is_ipv6()) {
                let cidrs = object.spec.get_or_insert_default().cidrs.get_or_insert_default();
                cidrs.extend(self.ipv6.map(|range| range.to_string()));
            }
        } else if !is_needed(&object, cx.cache) {
            object.metadata.finalizers.iter_mut().for_each(|all| all.retain(|name| name != FINALIZER));
        }
        set_ready(&mut object, !item.deleting(), cx.now.wall);
        Plan::new((object != item.object).then(|| item.update(object)))
    }
}

fn default_object(range: &str) -> ServiceCIDR {
    // The flag may have host bits, which a ServiceCIDR may not.
    let network = range.parse::<ipnetwork::Ipv4Network>();
    let range = network.map_or_else(|_| range.to_owned(), |range| format!("{}/{}", range.network(), range.prefix()));
    ServiceCIDR {
        metadata: ObjectMeta { name: Some(DEFAULT_NAME.to_owned()), ..ObjectMeta::default() },
        spec: Some(ServiceCIDRSpec { cidrs: Some(vec![range]) }),
        status: None,
    }
}

fn is_needed(deleted: &ServiceCIDR, cache: &Cache) -> bool {
    let own: Vec<_> = ranges(deleted).collect();
    let active = cache.all::<ServiceCIDR>().filter(|item| !item.deleting());
    let others: Vec<_> = active.flat_map(|item| ranges(&item.object)).collect();
    let mut addresses = cache.all::<Service>().flat_map(|service| ips_of(service));
    addresses.any(|ip| own.iter().any(|range| range.contains(ip)) && !others.iter().any(|other| other.contains(ip)))
}

fn set_ready(object: &mut ServiceCIDR, ready: bool, now: Timestamp) {
    let (status, reason, message) = if ready {
        ("True", "Ready", "Services can have addresses in this range")
    } else {
        ("False", "Terminating", "Services still have addresses in this range")
    };
    let conditions = object.status.get_or_insert_default().conditions.get_or_insert_default();
    if conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == status) {
        return;
    }
    conditions.retain(|condition| condition.type_ != "Ready");
    conditions.push(Condition {
        type_: "Ready".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: Time(Timestamp::from_second(now.as_second()).unwrap_or(now)),
        observed_generation: None,
    });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;
    use crate::simulation::Sim;

    #[test]
    fn records_follow_the_services_across_leader_changes() {
        for seed in 0..4 {
            let mut sim = Sim::with_nodes(1);
            let service = |name: &str| {
                json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": name},
                    "spec": {"clusterIP": "10.96.0.77", "ports": [{"port": 80}]}})
            };
            sim.apply(service("old"));
            sim.settle();
            sim.delete(&ObjectKey::new(Resource::Service, "default", "old"));
            sim.apply(service("new"));
            sim.chaos(seed, 40, |_| {});
            sim.converge();
            let used = |service: Service| Some((service.spec?.cluster_ip?, service.metadata.name?));
            let recorded = |address: IPAddress| Some((address.metadata.name?, address.spec.parent_ref.name));
            let recorded: BTreeMap<_, _> = sim.list().into_iter().filter_map(recorded).collect();
            assert_eq!(recorded, sim.list().into_iter().filter_map(used).collect());
            assert_eq!(recorded["10.96.0.77"], "new");
        }
    }
}
