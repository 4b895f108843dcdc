//! Streams provisioned volumes out of and into this node, on the order of a control-plane member.
//!
//! An operation runs as a task of its own, so that it always cleans up, and does its file I/O on a blocking thread.

#[doc(hidden)] // Public for the fuzz targets.
pub mod archive;
mod capture;
mod chunks;
mod context;
mod disk;
mod error;
mod fence;
mod freeze;
mod gate;
mod local_copy;
mod passes;
mod read;
mod restore;
mod service;
mod space;
mod space_guard;
#[cfg(test)]
mod tests;
pub(crate) mod trash;
mod volume;
mod write;

pub use self::context::{Agent, Context, LocalPod};
pub use self::freeze::thaw_abandoned;
pub use self::gate::Gate;
pub use self::restore::release_abandoned;
pub use self::service::Service;
pub use self::trash::{maintain_trash, make_room, trash_can_free_space};
