//! Makes one of a node's test devices unhealthy, as its plugin would after a hardware failure.

use std::{collections::BTreeMap, fs, path::PathBuf};

use trellis_lab_core::node::devices::{self, RESOURCE};
use trellis_model::{
    devices::{held_by, plugins},
    k8s_openapi::api::core::v1::{Node, Pod},
};

use super::{Context, Injector, Observation};
use crate::{Error, Result, backend::ChaosTarget, error::ignore_missing, objects, record::FaultRecord};

pub(super) struct DeviceFailure {
    /// The device of each node.
    devices: BTreeMap<String, String>,
}

impl DeviceFailure {
    pub fn new(nodes: Vec<String>) -> Self {
        Self { devices: nodes.into_iter().map(|node| (node, devices::id(0))).collect() }
    }

    fn observe(&self, cx: &Context<'_>, expects_unhealthy: bool) -> Result<Observation> {
        Observation::of_each(&self.devices, |(node, id)| {
            let object = cx.api.get::<Node>("", node)?;
            let plugin =
                plugins(&object.unwrap_or_default().metadata).remove(RESOURCE).filter(|state| state.registered);
            let is_unhealthy = plugin.map(|state| state.unhealthy.contains(id));
            let text = match is_unhealthy {
                Some(true) => format!("Node {node} reports device {id} as unhealthy"),
                Some(false) => format!("Node {node} reports device {id} as healthy"),
                None => format!("the device plugin of {node} is not registered"),
            };
            let is_seen = is_unhealthy == Some(expects_unhealthy);
            if !is_seen && cx.others.iter().any(|other| other.hits(node)) {
                return Ok(Observation::Masked(format!("another fault keeps {node} from reporting its devices")));
            }
            Ok(Observation::seen_if(is_seen, text))
        })
    }
}

/// The first test device that a Pod on the node holds.
fn held_device(pods: &[Pod], node: &str) -> Option<String> {
    let pods = pods.iter().filter(|pod| objects::node_of(pod) == node);
    let first_of =
        |pod: &Pod| held_by(pod).iter().find(|held| held.resource == RESOURCE).map(|held| held.id.to_owned());
    pods.filter_map(first_of).min()
}

/// On this machine, so that it can be changed while the node is off.
fn markers(lab: &dyn ChaosTarget, node: &str) -> PathBuf {
    devices::unhealthy_dir(&lab.lab_layout().node(node))
}

/// Makes all of the node's test devices healthy.
pub(super) fn heal(lab: &dyn ChaosTarget, node: &str) -> Result<()> {
    fs::remove_dir_all(markers(lab, node))
        .or_else(ignore_missing)
        .map_err(Error::io(format!("heal the devices of {node}")))
}

impl Injector for DeviceFailure {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        if lab.topology().nodes.iter().any(|node| node.devices > 0) {
            return Ok(());
        }
        let how = "set `devices` for a node in the lab's topology file";
        Err(Error::lacking("a device-failure fault needs test devices", how))
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        // Another fault may have taken the API down.
        let pods = cx.api.list::<Pod>("", "").unwrap_or_default();
        for (node, id) in &mut self.devices {
            let own = devices::ids(cx.lab.topology().node(node)?.devices);
            *id = held_device(&pods, node).filter(|held| own.contains(held)).unwrap_or_else(|| devices::id(0));
        }
        Ok(())
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("device failure on {targets}");
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.devices.iter().try_for_each(|(node, id)| {
            let directory = markers(cx.lab, node);
            let marked = fs::create_dir_all(&directory).and_then(|()| fs::write(directory.join(id), ""));
            marked.map_err(Error::io(format!("fail device {id} of {node}")))
        })
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.observe(cx, true)
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.devices.keys().try_for_each(|node| heal(cx.lab, node))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.observe(cx, false)
    }
}
