//! Finds the Pod and port that a proxy URL names: `[SCHEME:]NAME[:PORT]`.

use http::StatusCode;
use rand::seq::IndexedRandom as _;
use trellis_apiserver::admission::stored;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_base::agents::streams::Port;
use trellis_management::outbound::resolve::{self, Backend, ResolveError};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::{Resource, Typed};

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
        endpoint(ops, namespace, name, port)?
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
fn endpoint(ops: &Ops, namespace: &str, name: &str, wanted: &str) -> Result<(Pod, u16)> {
    let failed = |error: ResolveError| match error {
        ResolveError::NoService(_) => ApiError::not_found(Resource::Service, name).into(),
        other => Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", other.to_string()),
    };
    let mut backends = resolve::backends(ops.store(), namespace, name, wanted).map_err(failed)?;
    // Users can write Endpoints, and must not reach other addresses from a member.
    backends.retain(|backend| matches!(backend, Backend::Pod { .. }));
    match backends.choose(&mut rand::rng()) {
        Some(Backend::Pod { name, port, .. }) => Ok((get(ops, namespace, name)?, *port)),
        _ => Err(failed(ResolveError::NoEndpoints(name.to_owned()))),
    }
}
