//! Finds the Pod and port that a proxy URL names: `[SCHEME:]NAME[:PORT]`.

use http::StatusCode;
use rand::seq::IndexedRandom as _;
use trellis_apiserver::admission::stored;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_model::k8s_openapi::api::core::v1::{Endpoints, Pod, Service};
use trellis_model::{Resource, Typed};

use super::super::agent::Port;
use super::super::forward::port_number;
use crate::rest::{Error, Result, Route};

pub(super) struct Target {
    pub port: Port,
    pub tls: bool,
    /// The Pod's address and port, for the `Host` header.
    pub authority: String,
}

pub(super) async fn resolve(ops: &Ops, route: &Route) -> Result<Target> {
    let (tls, name, port) = match route.name.split(':').collect::<Vec<_>>()[..] {
        [name] => (false, name, ""),
        [name, port] | ["http" | "", name, port] => (false, name, port),
        ["https", name, port] => (true, name, port),
        _ => return Err(Error::bad_request(format!("{:?} is not [http:|https:]NAME[:PORT]", route.name))),
    };
    ops.backend().read_barrier().await?;
    let namespace = &route.namespace;
    let (pod, number) = if route.resource == Resource::Service.plural() {
        endpoint(ops, &get(ops, namespace, name)?, namespace, name, port)?
    } else {
        let pod: Pod = get(ops, namespace, name)?;
        let number = pod_port(&pod, port, if tls { 443 } else { 80 })?;
        (pod, number)
    };
    let address = address(&pod).ok_or_else(|| Error::bad_request(format!("pod {name} has no address yet")))?;
    let authority = if address.contains(':') { format!("[{address}]:{number}") } else { format!("{address}:{number}") };
    let pod = pod.metadata.name.unwrap_or_default();
    Ok(Target { port: Port { namespace: namespace.clone(), pod, number, loopback: false }, tls, authority })
}

fn get<T: Typed>(ops: &Ops, namespace: &str, name: &str) -> Result<T> {
    Ok(stored(ops.store(), namespace, name)?.ok_or_else(|| ApiError::not_found(T::RESOURCE, name))?)
}

fn address(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.pod_ip.as_deref()
}

/// A port by name or number; by default the first that the Pod declares.
fn pod_port(pod: &Pod, wanted: &str, default: u16) -> Result<u16> {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut declared = containers.flat_map(|container| container.ports.iter().flatten());
    match declared.find(|port| wanted.is_empty() || port.name.as_deref() == Some(wanted)) {
        Some(port) => port_number(&port.container_port.to_string()),
        None if wanted.is_empty() => Ok(default),
        None => port_number(wanted),
    }
}

/// A random ready Pod behind a Service's port, and the port there.
fn endpoint(ops: &Ops, service: &Service, namespace: &str, name: &str, wanted: &str) -> Result<(Pod, u16)> {
    let unavailable = |message: String| Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message);
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
    let port = ports.iter().find(|port| {
        let named = port.name.as_deref() == Some(wanted) || port.port.to_string() == wanted;
        port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
            && (named || (wanted.is_empty() && ports.len() == 1))
    });
    let port = port.ok_or_else(|| unavailable(format!("service {name:?} has no TCP port {wanted:?}")))?;
    let port_name = port.name.as_deref().unwrap_or_default();

    let subsets = stored::<Endpoints>(ops.store(), namespace, name)?.and_then(|endpoints| endpoints.subsets);
    let mut ready = Vec::new();
    for subset in subsets.iter().flatten() {
        let port = subset.ports.iter().flatten().find(|port| port.name.as_deref().unwrap_or_default() == port_name);
        let Some(number) = port.and_then(|port| u16::try_from(port.port).ok()) else { continue };
        for endpoint in subset.addresses.iter().flatten() {
            let pod = endpoint.target_ref.as_ref().filter(|target| target.kind.as_deref() == Some("Pod"));
            ready.extend(pod.and_then(|pod| pod.name.as_deref()).map(|pod| (pod, number)));
        }
    }
    // Users can write Endpoints, so the Pod is looked up in the Service's namespace only.
    let chosen = ready.choose(&mut rand::rng());
    let (pod, number) = chosen.ok_or_else(|| unavailable(format!("no endpoints available for service {name:?}")))?;
    Ok((get(ops, namespace, pod)?, *number))
}
