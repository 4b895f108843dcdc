//! The parts of a CSI driver that do not depend on its storage. The lab's [network disks](crate::backend::namespaces::network_disks) and the
//! end-to-end tests' driver share them.

pub mod node;
pub mod objects;
