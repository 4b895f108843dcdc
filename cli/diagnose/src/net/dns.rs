//! How policy sees a user's own DNS server behind the Service `kube-system/kube-dns`.

use std::net::IpAddr;

use trellis_model::k8s_openapi::api::core::v1::{Service, ServicePort};
use trellis_model::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::policy::{NamedPort, PodView, Protocol};

use crate::object::{Parts, items, map, text};

const PORT: u16 = 53;

/// The Service's entries for port 53.
pub(crate) fn ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    items(&service.spec().ports).filter(|port| port.port == i32::from(PORT))
}

fn port_for(service: &Service, protocol: Protocol) -> Option<&ServicePort> {
    ports(service).find(|port| Protocol::parse(port.protocol.as_deref()) == Some(protocol))
}

/// The port on which a selected Pod gets the queries.
pub(crate) fn target_port(service: &Service, pod: &PodView, protocol: Protocol) -> Option<u16> {
    match &port_for(service, protocol)?.target_port {
        Some(IntOrString::Int(number)) => u16::try_from(*number).ok(),
        Some(IntOrString::String(name)) => pod.port_named(name, protocol),
        None => Some(PORT),
    }
}

/// The Pod and port that netd's server also counts as, if the Service has a selector.
pub fn stand_in(service: &Service, address: IpAddr, protocol: Protocol) -> Option<(PodView, u16)> {
    let labels = Some(map(&service.spec().selector).clone()).filter(|labels| !labels.is_empty())?;
    let entry = port_for(service, protocol)?;
    let (name, port) = match &entry.target_port {
        Some(IntOrString::Int(number)) => (text(&entry.name), u16::try_from(*number).ok()?),
        Some(IntOrString::String(name)) => (name.as_str(), PORT),
        None => (text(&entry.name), PORT),
    };
    let ports = vec![NamedPort { name: name.to_owned(), protocol, port }];
    Some((PodView { labels, ports, ..PodView::dns_server(address) }, port))
}
