//! Warns when a Service will not get a load balancer address that it asks for.

use trellis_model::dual_stack::IpFamily;
use trellis_model::k8s_openapi::api::core::v1::Service;
use trellis_model::service::families;
use trellis_model::settings::{BUILTIN_LOAD_BALANCER, LOAD_BALANCER_POOL, Settings};
use trellis_model::virtual_ip;

pub(super) fn warnings(service: &Service, settings: impl FnOnce() -> Settings) -> Vec<String> {
    let has_class = service.spec.as_ref().is_some_and(|spec| spec.load_balancer_class.is_some());
    let mut requests = virtual_ip::requests(service);
    let Some(first) = requests.next().filter(|_| !has_class) else { return Vec::new() };
    if service.spec.as_ref().is_some_and(|spec| families(spec) == [IpFamily::V6]) {
        let why = "virtual IPs are IPv4 only, so this Service gets the nodes' IPv6 addresses";
        let is_ours = settings().get(&BUILTIN_LOAD_BALANCER);
        return Vec::from_iter(is_ours.then(|| format!("{}: {why}", first.source)));
    }
    let (source, settings) = (first.source, settings());
    if first.is_annotation() && !settings.get(&BUILTIN_LOAD_BALANCER) {
        return Vec::new();
    }
    let pool = settings.get(&LOAD_BALANCER_POOL);
    if pool.addresses().is_empty() {
        let what = if first.is_annotation() { "annotation" } else { "field" };
        return vec![format!("{source}: Trellis does not act on this {what} until load-balancer-pool is set")];
    }
    let Some(address) = first.address() else { return vec![format!("{source}: must have an IPv4 address")] };
    let mut warnings = Vec::new();
    if !pool.addresses().contains(&address) {
        warnings.push(format!("{source}: {address} is not in load-balancer-pool"));
    }
    if first.entries().count() > 1 {
        warnings.push(format!("{source}: a Service gets one IPv4 address, so only {address} is used"));
    }
    for other in requests.filter(|other| other.address() != Some(address)) {
        warnings.push(format!("{}: ignored, because {source} requests {address}", other.source));
    }
    warnings
}
