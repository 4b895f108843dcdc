//! Which default routes a process has deleted, in a namespace in which netd has only one socket.

use nix::libc::{AF_INET, AF_INET6, RT_TABLE_MAIN, RTM_DELROUTE, RTMGRP_IPV4_ROUTE, RTMGRP_IPV6_ROUTE};

use super::KernelError;
use super::rtnl::{ROUTE_PROTOCOL, Rtnl};

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeletedDefaults {
    pub(crate) ipv4: bool,
    pub(crate) ipv6: bool,
}

impl Rtnl {
    /// A request discards the notifications that are waiting, so call [`Self::deleted_default_routes`] first.
    pub(crate) fn watch_routes(&mut self) -> Result<(), KernelError> {
        let groups = (RTMGRP_IPV4_ROUTE | RTMGRP_IPV6_ROUTE).unsigned_abs();
        self.socket.subscribe(groups).map_err(KernelError::refused("subscribe to", "routes"))
    }

    /// Those of netd's own, since the last request. Routes that vanish with their link do not count.
    pub(crate) fn deleted_default_routes(&mut self) -> DeletedDefaults {
        let mut deleted = DeletedDefaults::default();
        let is_complete = self.socket.notifications(|notification| {
            // struct rtmsg: family, prefix lengths of destination and source, TOS, table, protocol.
            let [family, 0, _, _, RT_TABLE_MAIN, ROUTE_PROTOCOL, ..] = *notification.payload else { return };
            if notification.kind == RTM_DELROUTE {
                // Only IPv6 also reports the routes of a lost link, with the kernel as their sender.
                deleted.ipv4 |= i32::from(family) == AF_INET;
                deleted.ipv6 |= i32::from(family) == AF_INET6 && notification.sender != 0;
            }
        });
        if is_complete { deleted } else { DeletedDefaults { ipv4: true, ipv6: true } }
    }
}
