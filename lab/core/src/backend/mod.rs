//! What makes machines of a topology: the namespaces of this machine, or the virtual machines of
//! the Vagrantfile.

mod chaos;
pub mod context;
pub mod expose;
mod helper;
mod lifecycle;
pub mod namespaces;
pub mod network_disks;
pub(crate) mod snapshot;
mod target;
mod to_host;
mod vagrant;

pub use chaos::{CHAOS_TIMING_FILE, ChaosBackend, chaos_lock};
pub use context::KubeContext;
pub use lifecycle::Lifecycle;
pub use namespaces::Namespaces;
pub use target::{AsChaosTarget, ChaosTarget};
pub use trellis_lab_model::Durability;
pub use vagrant::Vagrant;

pub use crate::{
    base::process::Output,
    disk::DEFAULT_DISK_BYTES,
    machines::{Backend, INVOKED_AS, Power},
};
