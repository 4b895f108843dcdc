//! The paths that public items had in 0.8.0. This crate itself does not use them.

pub use crate::{
    backend::namespaces::{outside, peer, router, sites},
    base::{
        capacity, cgroup, concurrency, error, http, layout, netlink, netns, process, programs, progress, remains,
        text_file, toml_file, topology, wait,
    },
    client::flood,
    cluster::workload,
    faults::connections,
    lifecycle::status,
    node::devices,
};

/// Now [`crate::faults`].
pub mod fault {
    pub use crate::{backend::namespaces::delay_line, faults::*, lifecycle::status::active};
}
