//! Names the Pods that reads have reached, and the others that could have answered them.

use std::{collections::BTreeSet, net::IpAddr};

use trellis_lab_core::faults::connections::Destination;
use trellis_model::k8s_openapi::api::core::v1::{Pod, Service};

use crate::objects::{self, Metadata, Objects, PodState, Workload, text};

/// Pods as `NAMESPACE/NAME`.
pub(super) type Pods = BTreeSet<String>;

pub(super) fn reached(objects: &Objects, destinations: &BTreeSet<Destination<IpAddr>>) -> Pods {
    let addresses: BTreeSet<IpAddr> = destinations.iter().map(|found| found.reached).collect();
    // A node's address does not identify a Pod, and DNS queries go there too.
    let addressable = live_pods(objects).filter(|pod| !objects::uses_host_network(pod));
    addressable.filter(|pod| objects::pod_ips(pod).iter().any(|own| addresses.contains(own))).map(full_name).collect()
}

/// The Pods behind a dialed Service with session affinity. More reads do not reach more of them.
pub(super) fn behind_affinity(objects: &Objects, destinations: &BTreeSet<Destination<IpAddr>>) -> Pods {
    behind_services(objects, destinations, |service| {
        text(&objects::service_spec(service).session_affinity) == "ClientIP"
    })
}

/// The Pods that the dialed Services select.
fn behind_services(
    objects: &Objects,
    destinations: &BTreeSet<Destination<IpAddr>>,
    counts: fn(&Service) -> bool,
) -> Pods {
    let addresses: BTreeSet<IpAddr> = destinations.iter().map(|found| found.dialed).collect();
    let mut pods = Pods::new();
    for service in objects.of::<Service>().filter(|service| counts(service)) {
        if objects::cluster_ips(service).iter().any(|own| addresses.contains(own)) {
            pods.extend(live_pods(objects).filter(|pod| objects::selects(service, pod)).map(full_name));
        }
    }
    pods
}

/// The Pods that were reached or are behind a dialed Service, and the rest of their workloads.
pub(super) fn all(objects: &Objects, destinations: &BTreeSet<Destination<IpAddr>>) -> Pods {
    let known = &reached(objects, destinations) | &behind_services(objects, destinations, |_| true);
    let workloads: BTreeSet<Workload> =
        live_pods(objects).filter(|pod| known.contains(&full_name(pod))).map(Workload::of).collect();
    live_pods(objects).filter(|pod| workloads.contains(&Workload::of(pod))).map(full_name).collect()
}

fn live_pods(objects: &Objects) -> impl Iterator<Item = &Pod> {
    objects.pods().filter(|pod| matches!(PodState::of(pod), PodState::Ready | PodState::NotReady))
}

fn full_name(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace(), pod.name())
}
