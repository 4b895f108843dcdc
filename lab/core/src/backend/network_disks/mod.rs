//! Network disks: a CSI driver whose volumes are outside every node, and so can follow a Pod.
//!
//! | Part | Runs | Job |
//! |---|---|---|
//! | [`images`] | In every lab command | The disks' files; attaching, fencing and copying them |
//! | [`controller`] | On the host, as one helper | The provisioner and the attacher |
//! | [`plugin`] | On each worker, as a daemon | Mounts attached disks |
//! | `classes` | In `trellis-lab storage` | The CSIDriver and the StorageClasses |
//!
//! A lab has the driver from its first `storage network` on, and until then runs none of this. `storage local` only
//! changes the classes, because existing volumes still need the driver.

mod attacher;
mod classes;
pub mod controller;
pub mod plugin;
mod provisioner;

use std::time::Duration;

use serde::Serialize;
use trellis_client::object::Named;
use trellis_model::{Resource, k8s_openapi::api::storage::v1::CSINode};
use trellis_proto::patience::stretched;

pub use crate::base::topology::NETWORK_DISK_CLASS as CLASS;
pub use crate::disk::images;
use crate::{
    Result,
    backend::{Lifecycle, Power},
    base::{
        concurrency::in_parallel,
        layout::Layout,
        progress::Progress,
        topology::{Storage, Topology},
        wait,
    },
    client::Api,
    cluster::restore::Staged,
    disk::images::{Disk, Images},
    machines::nodes_with,
};

/// The name of the CSI driver.
pub const DRIVER: &str = "disk.lab.trellis.dev";

const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);

/// What `status` shows.
#[derive(Clone, Debug, Serialize)]
pub struct StorageStatus {
    /// What new claims get.
    pub default: Storage,
    /// The classes of `--class`, which give the same.
    pub classes: Vec<String>,
    /// Whether the provisioner and the attacher run; absent in a lab without the driver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub controller_running: Option<bool>,
    /// The network disks.
    pub disks: Vec<Disk>,
}

pub(crate) fn status(topology: &Topology, layout: &Layout) -> Result<StorageStatus> {
    let images = Images::of(layout);
    Ok(StorageStatus {
        default: topology.storage,
        classes: topology.storage_classes.clone(),
        controller_running: images.is_enabled().then(|| controller::process(layout).is_some()),
        disks: images.list()?,
    })
}

/// The lab's disks, attached in the way of its backend.
pub(crate) fn images_of(lab: &dyn Lifecycle) -> Images {
    Images::of(lab.lab_layout()).exported_on(lab.shared_network())
}

/// Fails if this machine or one of the lab's nodes cannot have network disks. It changes nothing.
pub(crate) fn check(lab: &dyn Lifecycle) -> Result<()> {
    images_of(lab).probe()?;
    in_parallel(&running_workers(lab)?, |node| lab.check_disk_plugin(node))
}

/// Gives a new lab the storage of its topology. Returns lines for the user.
pub fn set_up(lab: &dyn Lifecycle, backup: Option<&Staged>, progress: &Progress) -> Result<Vec<String>> {
    // A backup of another lab can have the driver's objects, and its class as the default.
    let mut has_driver = false;
    if backup.is_some() {
        let api = Api::open(&lab.lab_layout().contexts())?;
        has_driver = api.wait(api.objects(Resource::CSIDriver, "").get_opt(DRIVER))?.is_some();
        if has_driver {
            start_driver(lab, &api)?;
        }
    }
    let lines = if has_driver || lab.topology().has_custom_storage() { apply(lab, progress)? } else { Vec::new() };
    if let Some(staged) = backup {
        // The CLI needs the terminal for its passphrase and its progress bar.
        progress.finish();
        let layout = lab.lab_layout();
        staged.restore_volumes(&Api::open(&layout.contexts())?, layout, lab.topology(), DRIVER)?;
    }
    Ok(lines)
}

/// Gives the cluster the storage that the lab's topology asks for. Returns lines for the user.
pub fn apply(lab: &dyn Lifecycle, progress: &Progress) -> Result<Vec<String>> {
    let api = Api::open(&lab.lab_layout().contexts())?;
    let topology = lab.topology();
    if topology.storage == Storage::Network {
        progress.now("starting the driver for network disks");
        start_driver(lab, &api)?;
    } else {
        controller::start(lab)?;
    }
    classes::apply(&api, topology)
}

fn start_driver(lab: &dyn Lifecycle, api: &Api) -> Result<()> {
    let images = images_of(lab);
    if !images.is_enabled() {
        images.probe()?;
        images.enable()?;
    }
    api.apply(&classes::driver())?;
    controller::start(lab)?;
    let workers = running_workers(lab)?;
    in_parallel(&workers, |node| lab.start_disk_plugin(node))?;
    wait::until("the nodes to register the driver", stretched(REGISTRATION_TIMEOUT), || {
        match unregistered(api, &workers).map_err(|error| error.to_string())?.as_slice() {
            [] => Ok(()),
            nodes => Err(format!("not on {}; see the log of {} there", nodes.join(", "), plugin::DAEMON)),
        }
    })
}

/// The nodes whose agent runs. The others get the plugin when their agent starts. A paused node is an error.
fn running_workers(lab: &dyn Lifecycle) -> Result<Vec<&str>> {
    let mut workers = Vec::new();
    for node in &lab.topology().nodes {
        if lab.power(&node.name)? == Power::Off {
            continue;
        }
        if lab.daemons(&node.name)?.iter().any(|daemon| daemon.name == "node-agent" && daemon.wanted) {
            workers.push(node.name.as_str());
        }
    }
    Ok(workers)
}

/// Leaves out nodes that are not Ready, which cannot report the driver.
fn unregistered(api: &Api, workers: &[&str]) -> Result<Vec<String>> {
    let registrations: Vec<CSINode> = api.list_typed()?;
    let has_driver = |node: &CSINode| node.spec.drivers.iter().any(|driver| driver.name == DRIVER);
    let is_registered = |name: &str| registrations.iter().any(|node| node.name() == name && has_driver(node));
    let mut nodes = api.ready_nodes()?;
    nodes.retain(|name| workers.contains(&name.as_str()) && !is_registered(name));
    Ok(nodes)
}

/// Starts whatever does not run, if the lab has the driver. Paused nodes are left out.
pub(crate) fn resume(lab: &dyn Lifecycle) -> Result<()> {
    if !images_of(lab).is_enabled() {
        return Ok(());
    }
    controller::start(lab)?;
    let mut workers = nodes_with(lab, Power::On)?;
    workers.retain(|node| node.is_worker());
    in_parallel(&workers, |node| lab.start_disk_plugin(&node.name))
}

/// Starts what a worker needs for network disks, if the lab has the driver.
pub(crate) fn start_for_node(lab: &dyn Lifecycle, node: &str) -> Result<()> {
    if !images_of(lab).is_enabled() {
        return Ok(());
    }
    lab.start_disk_plugin(node)?;
    controller::start(lab)
}
