//! The address families in which a Pod can connect and be reached, for `why` and `net can-reach`.

use std::net::IpAddr;

use trellis_model::dual_stack::IpFamily;
use trellis_model::policy::PodView;

/// `None` if the Pod has no address in that family.
pub fn address_in(pod: &PodView, family: IpFamily) -> Option<IpAddr> {
    pod.addresses.iter().copied().find(|address| IpFamily::of(*address) == family)
}

/// The addresses of two Pods in each family that both have.
pub fn shared<'a>(from: &'a PodView, to: &'a PodView) -> impl Iterator<Item = (IpAddr, IpAddr)> + 'a {
    IpFamily::ALL.into_iter().filter_map(|family| address_in(from, family).zip(address_in(to, family)))
}
