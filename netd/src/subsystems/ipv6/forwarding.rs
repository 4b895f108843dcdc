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

/// netd clears this, which has no effect. Every write of 1 to [`FORWARDING`] sets it again, even one that changes nothing.
const WITNESS: &str = "ipv6/conf/lo/forwarding";
/// Has [`MARKER_VALUE`] once [`WITNESS`] was cleared. It has no effect on `lo` either.
const WITNESS_MARKER: &str = "ipv6/conf/lo/router_solicitations";

/// Whether the node would forward no IPv6 without netd. A node is left as it is if somebody else turned forwarding on,
/// before or after netd did.
pub(super) fn is_host() -> Result<bool, KernelError> {
    Ok(sysctl::get(FORWARDING)? == "0" || is_ours()?)
}

fn is_ours() -> Result<bool, KernelError> {
    let is_taken_over = sysctl::get(WITNESS_MARKER)? == MARKER_VALUE && sysctl::get(WITNESS)? != "0";
    Ok(sysctl::get(MARKER)? == MARKER_VALUE && !is_taken_over)
}

pub(super) fn turn_on(links: &[Link]) -> Result<(), KernelError> {
    if sysctl::get(FORWARDING)? == "0" {
        // So that netd's own write never counts as somebody else's, even if it is killed in between.
        sysctl::set(WITNESS_MARKER, "0")?;
    }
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
        tracing::info!("turned on IPv6 forwarding, except between physical interfaces");
    }
    if sysctl::get(WITNESS_MARKER)? != MARKER_VALUE {
        sysctl::set(WITNESS, "0")?;
        sysctl::set(WITNESS_MARKER, MARKER_VALUE)?;
    }
    Ok(())
}

/// `accept_ra` stays 2, which without forwarding means the same as 1.
pub(super) fn turn_off() -> Result<(), KernelError> {
    if is_ours()? {
        sysctl::set(FORWARDING, "0")?;
    }
    if sysctl::get(MARKER)? == MARKER_VALUE {
        sysctl::set(MARKER, "1")?;
    }
    Ok(())
}
