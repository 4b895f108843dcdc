//! Traffic between a lab and the rest of the world.
//!
//! No lab address or route appears in the host's network namespace. Traffic crosses only through helper processes:
//! image pulls through the [`relay`], Pod traffic through the optional [`egress`] gateway, and connections from
//! 127.0.0.1 through [`api_port`] and [`expose`](crate::backend::expose), and to it through [`host_ports`]. The helpers run in the lab's
//! cgroups, so `down` ends them.

pub mod api_port;
mod cache;
pub mod client;
pub mod egress;
pub mod registry;
pub mod relay;

use std::path::PathBuf;

pub use crate::base::layout::Outbound;
use crate::{
    Error, Result,
    backend::{Namespaces, expose::host_ports, helper::Helper},
};

/// Starts the helpers that the lab's [`Outbound`] setting calls for, with the caller's proxy and CA settings.
/// Running ones are replaced.
pub fn restart_helpers(lab: &Namespaces) -> Result<()> {
    let _lock = lab.layout().lock()?;
    start_helpers(lab, lab.underlay()?.pid())
}

/// Restarts the helpers that keep something for each node, after nodes were added, removed or restored.
pub(crate) fn follow_nodes(lab: &Namespaces) -> Result<()> {
    let _lock = lab.layout().lock()?;
    if lab.underlay().is_ok() && relay::is_needed(lab) {
        relay::start(lab)?;
    }
    Ok(())
}

/// The caller holds the lab's lock, or is creating the lab.
pub(crate) fn start_helpers(lab: &Namespaces, underlay_pid: i32) -> Result<()> {
    api_port::start(lab)?;
    registry::resume(lab);
    host_ports::resume(lab);
    if relay::is_needed(lab) {
        relay::start(lab)?;
    }
    if lab.outbound() == Outbound::Egress {
        egress::start(lab, underlay_pid)?;
    }
    Ok(())
}

/// Finds a program, which Debian's package of the same name installs, for the feature `user`.
pub(crate) fn find_program(name: &str, user: &str) -> Result<PathBuf> {
    let how = format!("install it (`apt-get install {name}`)");
    which::which(name).map_err(|_| Error::lacking(format!("{user} needs {name}, which is not on the PATH"), how))
}
