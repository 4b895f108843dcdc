//! What a service mesh's sidecar proxies change about faults and checks.

use std::collections::BTreeSet;

use trellis_diagnose::net::mesh::Proxy;
use trellis_model::{k8s_openapi::api::core::v1::Pod, policy};

use crate::{
    dependencies::Dependencies,
    fault::shaper::{Port, Protocol},
    objects::{Objects, Workload, is_client, node_of},
    scenario::Probe,
};

/// The port on which meshed clients reach any of these ports of the Pod. A fault that spares it misses those clients.
pub(crate) fn tunnel_port(pod: &Pod, ports: &BTreeSet<Port>) -> Option<Port> {
    let proxy = Proxy::of(pod)?;
    let mut tcp = ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    let number = tcp.find_map(|port| proxy.tunnel_port_for((policy::Protocol::Tcp, port.number)))?;
    Some(Port { protocol: Protocol::Tcp, number })
}

/// Whether the data checks' clients on this node have a proxy. It connects to replicas in advance, and to its control
/// plane, so its connections do not show who answered a read.
pub(crate) fn hides_reads(objects: &Objects, node: &str) -> bool {
    objects.pods().any(|pod| node_of(pod) == node && is_client(&pod.metadata) && Proxy::of(pod).is_some())
}

/// What a check does not show because a proxy receives its requests.
pub(crate) fn note(probe: &Probe, dependencies: &Dependencies, objects: &Objects) -> Option<String> {
    let Probe::Request(request) = probe else { return None };
    let mut servers = objects.pods().filter(|pod| dependencies.direct.contains(&Workload::of(pod)));
    let (workload, proxy) = servers.find_map(|pod| Some((Workload::of(pod), Proxy::of(pod)?)))?;
    let subject = format!("The sidecar proxy {} of {workload}", proxy.container);
    Some(match request.http {
        None => format!(
            "{subject} accepts connections even if the application is down, so this check does not show that it \
             served. Use an http or command check."
        ),
        Some(_) => format!(
            "{subject} received these requests from outside the mesh. Meshed clients choose endpoints by themselves \
             and may fail for longer; to test them, send the requests to a meshed Pod that calls it."
        ),
    })
}
