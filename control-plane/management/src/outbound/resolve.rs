//! From a Service's port to the places where it can be reached.

use std::collections::BTreeSet;
use std::sync::Arc;

use trellis_apiserver::admission::stored;
use trellis_apiserver::ops::ApiError;
use trellis_apiserver::ops::encode::key_of;
use trellis_model::k8s_openapi::api::core::v1::{Endpoints, ObjectReference, Service};
use trellis_model::k8s_openapi::api::discovery::v1::EndpointSlice;
use trellis_model::{Resource, Typed as _};
use trellis_store::{Store, Versioned};

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// One ready endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Backend {
    /// A Pod in the Service's Namespace. Users can write Endpoints, so the Namespace in the reference is ignored.
    Pod { name: String, ip: String, port: u16 },
    /// An address that is not a Pod's, an external name, or the host of a URL.
    Host { host: String, port: u16 },
}

impl Backend {
    fn new(ip: String, port: u16, target: Option<ObjectReference>) -> Self {
        let pod = target.filter(|target| target.kind.as_deref() == Some("Pod"));
        match pod.and_then(|pod| pod.name) {
            Some(name) => Self::Pod { name, ip, port },
            None => Self::Host { host: ip, port },
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("service {0:?} not found")]
    NoService(String),
    #[error("service {0:?} has no TCP port {1:?}")]
    NoPort(String, String),
    #[error("no endpoints available for service {0:?}")]
    NoEndpoints(String),
    #[error(transparent)]
    Store(#[from] ApiError),
}

/// The ready endpoints of a port, given by name or number. A Service's only port need not be named. Never empty.
pub fn backends(store: &Store, namespace: &str, name: &str, wanted: &str) -> Result<Vec<Backend>, ResolveError> {
    let service = stored::<Service>(store, namespace, name)?.ok_or_else(|| ResolveError::NoService(name.to_owned()))?;
    let no_port = || ResolveError::NoPort(name.to_owned(), wanted.to_owned());
    let spec = service.spec.unwrap_or_default();
    if spec.type_.as_deref() == Some("ExternalName") {
        let port = wanted.parse().map_err(|_| no_port())?;
        return Ok(vec![Backend::Host { host: spec.external_name.unwrap_or_default(), port }]);
    }
    let ports = spec.ports.unwrap_or_default();
    let port = ports.iter().find(|port| {
        let named = port.name.as_deref() == Some(wanted) || port.port.to_string() == wanted;
        port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
            && (named || (wanted.is_empty() && ports.len() == 1))
    });
    let port_name = port.ok_or_else(no_port)?.name.as_deref().unwrap_or_default();

    let slices = slices(store, namespace, name)?;
    let mut ready = Vec::new();
    for slice in &slices {
        let slice = EndpointSlice::from_json(&slice.object.json)
            .map_err(|error| ApiError::Internal(format!("cannot decode {}: {error}", slice.key)))?;
        ready.extend(in_slice(slice, port_name));
    }
    // A Pod is reached by its name, and has an endpoint in each family of its Service.
    let mut seen = BTreeSet::new();
    ready.retain(|backend| match backend {
        Backend::Pod { name, port, .. } => seen.insert((name.clone(), *port)),
        Backend::Host { .. } => true,
    });
    // Endpoints that have not been mirrored.
    if slices.is_empty()
        && let Some(endpoints) = stored::<Endpoints>(store, namespace, name)?
    {
        ready = in_endpoints(endpoints, port_name);
    }
    if ready.is_empty() { Err(ResolveError::NoEndpoints(name.to_owned())) } else { Ok(ready) }
}

/// The revisions of all objects that [`backends`] reads.
pub(super) fn revisions(store: &Store, namespace: &str, name: &str) -> Result<Vec<u64>, ApiError> {
    let named = [Resource::Service, Resource::Endpoints].map(|kind| store.get(&key_of(kind, namespace, name)));
    Ok(named.into_iter().flatten().chain(slices(store, namespace, name)?).map(|found| found.revision).collect())
}

fn slices(store: &Store, namespace: &str, service: &str) -> Result<Vec<Arc<Versioned>>, ApiError> {
    let kind = Resource::EndpointSlice;
    let page = store.list((kind.group(), kind.name()), Some(namespace), None, 0, None);
    let mut slices = page.map_err(|error| ApiError::Internal(error.to_string()))?.items;
    slices.retain(|slice| slice.object.index.label(SERVICE_NAME_LABEL) == Some(service));
    Ok(slices)
}

fn in_slice(slice: EndpointSlice, port_name: &str) -> Vec<Backend> {
    let port = slice.ports.iter().flatten().find(|port| port.name.as_deref().unwrap_or_default() == port_name);
    let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) else { return Vec::new() };
    let mut ready = Vec::new();
    for endpoint in slice.endpoints.unwrap_or_default() {
        let is_ready = endpoint.conditions.and_then(|conditions| conditions.ready).unwrap_or(true);
        if is_ready && let Some(address) = endpoint.addresses.into_iter().next() {
            ready.push(Backend::new(address, port, endpoint.target_ref));
        }
    }
    ready
}

fn in_endpoints(endpoints: Endpoints, port_name: &str) -> Vec<Backend> {
    let mut ready = Vec::new();
    for subset in endpoints.subsets.into_iter().flatten() {
        let port = subset.ports.iter().flatten().find(|port| port.name.as_deref().unwrap_or_default() == port_name);
        let Some(port) = port.and_then(|port| u16::try_from(port.port).ok()) else { continue };
        for address in subset.addresses.into_iter().flatten() {
            ready.push(Backend::new(address.ip, port, address.target_ref));
        }
    }
    ready
}
