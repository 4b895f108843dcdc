//! The paths that public items had in 0.7.0. netd itself does not use them.

pub use crate::daemon::{monitoring, withdraw};
pub use crate::sources::{announce, api, doorkeeper, drift, handoff, keys, member, relay, renew, serve};
pub use crate::state::{cluster, ipam, store};
pub use crate::subsystems::pods::links;
pub use crate::subsystems::{dns, flows, masquerade, tunnel, virtual_ips};

/// Now [`crate::subsystems::pods`].
pub mod pods {
    pub use crate::state::ipam;
    pub use crate::subsystems::pods::*;
}

/// Now [`crate::subsystems::policy`].
pub mod policy {
    pub use crate::kernel::conntrack::Connection;
    pub use crate::kernel::table::AddressRanges;
    pub use crate::subsystems::policy::*;
}

/// Now [`crate::subsystems::routes`].
pub mod routes {
    pub use crate::state::cluster::Hop;
    pub use crate::subsystems::routes::*;
}

/// Now [`crate::subsystems::services`].
pub mod services {
    pub use crate::state::catalog::{
        self, Catalog, CustomDns, DNS_PORT, DNS_SERVICE, EndpointRecord, PortRecord, ServiceRecord, SliceRecord,
    };
    pub use crate::subsystems::services::*;
}
