//! What clients and applications see when a node fails.

pub(crate) mod clients;
pub(crate) mod disk_failover;
pub(crate) mod nomad;
pub(crate) mod virtual_ip;
