//! Commands that change a whole lab: stop and start it, add and remove nodes, choose its storage, save and restore snapshots.
//!
//! They exclude each other and chaos tests. Each can be interrupted at any point, and repeated.

mod add;
mod images;
mod inventory;
pub mod list;
mod node_data;
mod readiness;
mod remove;
mod replacement;
pub mod snapshot;
pub mod status;
mod storage;
mod volumes;

use std::{
    fs::{File, TryLockError},
    time::Duration,
};

use nix::fcntl::Flock;

pub use self::{
    add::add_node,
    inventory::Inventory,
    node_data::{Expendable, stored_on},
    remove::{Removal, remove_node},
    replacement::{Replacement, restore_labels},
    storage::set_storage,
    volumes::is_only_on,
};
pub use crate::machines::nodes_with;
use crate::{
    Error, Result,
    backend::{Backend, Lifecycle, Namespaces, Power, chaos_lock},
    base::{files, progress::Progress},
    client::{Api, contexts},
};

/// Exclusive use of a lab, until this is dropped.
struct Exclusive {
    /// As it is now that nothing else can change it.
    lab: Box<dyn Lifecycle>,
    lock: File,
    _chaos_lock: Flock<File>,
}

impl Exclusive {
    /// Waits for another command of this kind, but refuses to disturb a chaos test.
    fn acquire(lab: &dyn Lifecycle, progress: &Progress) -> Result<Self> {
        let layout = lab.lab_layout();
        // Fails while `up` is creating the lab.
        layout.made()?;
        let path = layout.root.join("lifecycle.lock");
        let io = || Error::io(format!("lock {}", path.display()));
        let lock = File::create(&path).map_err(io())?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => return Err(io()(error)),
            Err(TryLockError::WouldBlock) => {
                progress.done(&format!("waiting for another command that is changing lab {}", layout.name));
                lock.lock().map_err(io())?;
            }
        }
        let chaos_lock = chaos_lock(lab.as_target()).map_err(|error| match error {
            Error::Lacking { how, .. } => {
                Error::lacking(format!("a chaos test is running on lab {}", layout.name), how)
            }
            other => other,
        })?;
        let lab = lab.reopen()?;
        for directory in [layout.root.clone(), layout.root.join("nodes")] {
            files::remove_leftovers(&directory);
        }
        Ok(Self { lab, lock, _chaos_lock: chaos_lock })
    }
}

/// Shuts all nodes down in order. Returns whether any was on.
pub fn stop(lab: &dyn Lifecycle, grace: Duration, progress: &Progress) -> Result<bool> {
    let exclusive = Exclusive::acquire(lab, progress)?;
    let lab = exclusive.lab.as_ref();
    let was_on = nodes_with(lab, Power::Off)?.len() < lab.topology().nodes.len();
    lab.stop_machines(grace, progress)?;
    Ok(was_on)
}

/// Starts or resumes all nodes, and waits until the cluster runs.
pub fn start_all(lab: &dyn Lifecycle, progress: &Progress) -> Result<()> {
    let exclusive = Exclusive::acquire(lab, progress)?;
    start(exclusive.lab.as_ref(), progress)
}

fn start(lab: &dyn Lifecycle, progress: &Progress) -> Result<()> {
    let boot = readiness::Boot::of(&nodes_with(lab, Power::Off)?);
    lab.start_machines(progress)?;
    // Bare nodes have no cluster.
    if lab.lab_layout().contexts().exists() && readiness::wait_for_cluster(lab, &boot, progress)? {
        lab.finish_start()?;
    }
    Ok(())
}

/// The API of a cluster that has a quorum. `None` in a lab of bare nodes.
fn open_cluster(lab: &dyn Lifecycle) -> Result<Option<Api>> {
    if !lab.lab_layout().contexts().exists() {
        return Ok(None);
    }
    let how = format!("run `{} start --all`", lab.command());
    let refuse = |state: &str| Error::lacking(format!("lab {} {state}", lab.topology().name), &how);
    if !lab.has_running_member()? {
        return Err(refuse("is stopped"));
    }
    let running = nodes_with(lab, Power::On)?.into_iter().filter(|node| node.is_control_plane()).count();
    let api = Api::open(&lab.lab_layout().contexts())?;
    // An interrupted `add` or `remove` leaves a control-plane node that is not a member, so the cluster has the last word.
    let has_majority = running > lab.topology().control_planes().count() / 2;
    match readiness::wait_for_leader(&api, if has_majority { readiness::ELECTION_TIMEOUT } else { Duration::ZERO }) {
        Ok(_) => Ok(Some(api)),
        Err(error) if has_majority => Err(error),
        Err(_) => Err(refuse("has no quorum")),
    }
}

/// Points the contexts at the lab's present members.
fn update_contexts(lab: &Namespaces) -> Result<()> {
    let endpoints: Vec<String> = lab.topology().control_planes().map(|node| lab.api_endpoint(&node.name)).collect();
    contexts::set_endpoints(lab.layout(), &endpoints)
}
