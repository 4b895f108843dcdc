//! The parts of a CSI driver that do not depend on its storage. The lab's [network disks](crate::backend::network_disks) and the
//! end-to-end tests' driver share them.

pub mod node;
pub mod objects;
