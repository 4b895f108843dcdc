//! Turns on IPv6 forwarding without changing what the node is to its network.
//!
//! Linux forwards IPv6 on all interfaces or on none. A machine that forwards also ignores router advertisements and drops
//! the default route that they gave it, except on interfaces whose `accept_ra` is 2.

use crate::kernel::rtnl::Link;
use crate::kernel::{KernelError, sysctl};
use crate::state::interfaces::is_own_link;

const FORWARDING: &str = "ipv6/conf/all/forwarding";
/// Records that netd turned forwarding on. It has no effect on `lo`, and lasts exactly as long as forwarding does.
const MARKER: &str = "ipv6/conf/lo/accept_ra";
const MARKER_VALUE: &str = "84";

/// Whether the node would forward no IPv6 without netd. A node that is already a router is left as it is.
pub(super) fn is_host() -> Result<bool, KernelError> {
    Ok(sysctl::get(FORWARDING)? == "0" || sysctl::get(MARKER)? == MARKER_VALUE)
}

pub(super) fn turn_on(links: &[Link]) -> Result<(), KernelError> {
    sysctl::set(MARKER, MARKER_VALUE)?;
    let others = links.iter().map(|link| link.name.as_str()).filter(|name| !is_own_link(name));
    for interface in others.chain(["default"]) {
        let accept_ra = format!("ipv6/conf/{interface}/accept_ra");
        // An interface that is gone, or has no IPv6, has no such setting.
        if sysctl::get(&accept_ra).is_ok_and(|value| value == "1") {
            sysctl::set(&accept_ra, "2")?;
        }
    }
    if sysctl::set(FORWARDING, "1")? {
        tracing::info!("turned on IPv6 forwarding, for the traffic of Pods and Services only");
    }
    Ok(())
}

/// `accept_ra` stays 2, which without forwarding means the same as 1.
pub(super) fn turn_off() -> Result<(), KernelError> {
    if sysctl::get(MARKER)? == MARKER_VALUE {
        sysctl::set(FORWARDING, "0")?;
        sysctl::set(MARKER, "1")?;
    }
    Ok(())
}
