//! The ways in which a Service asks for a particular address.

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::Service;

const FIELD: &str = "spec.loadBalancerIP";
/// MetalLB's, Cilium's and kube-vip's, with their earlier names. Each holds addresses separated by commas.
const ANNOTATIONS: [&str; 5] = [
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
    "kube-vip.io/loadbalancerIPs",
];

/// One field or annotation that asks for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Request<'a> {
    /// `spec.loadBalancerIP`, or the annotation's key.
    pub source: &'static str,
    /// The value as it was written.
    pub text: &'a str,
}

impl<'a> Request<'a> {
    /// Whether it is not `spec.loadBalancerIP`.
    pub fn is_annotation(self) -> bool {
        self.source != FIELD
    }

    /// Everything that it lists.
    pub fn entries(self) -> impl Iterator<Item = &'a str> {
        self.text.split(',').map(str::trim).filter(|entry| !entry.is_empty())
    }

    /// The first IPv4 address that it lists.
    pub fn address(self) -> Option<Ipv4Addr> {
        self.entries().find_map(|entry| entry.parse().ok())
    }
}

/// The Service's requests. The first one counts. Annotations count only for the type LoadBalancer.
pub fn requests(service: &Service) -> impl Iterator<Item = Request<'_>> {
    let spec = service.spec.as_ref();
    let field = spec.and_then(|spec| spec.load_balancer_ip.as_deref()).map(|text| Request { source: FIELD, text });
    let is_balancer = spec.is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
    let annotations = service.metadata.annotations.as_ref().filter(|_| is_balancer);
    let annotated =
        ANNOTATIONS.into_iter().filter_map(move |source| Some(Request { source, text: annotations?.get(source)? }));
    field.into_iter().chain(annotated.filter(|request| request.entries().next().is_some()))
}
