//! Keeps `kill-nodes --wipe` from erasing data that the test has not created.

use std::time::Duration;

use trellis_proto::patience::stretched;

use crate::{
    Error, Result,
    backend::{ChaosTarget, Power, chaos_lock},
    cluster::{Api, Client},
    faults,
    lifecycle::{self, Expendable},
    report::printable,
    scenario, wait,
};

/// A node that has just been switched on may be needed for the quorum.
const API_LIMIT: Duration = Duration::from_secs(60);
/// An error names this many things of each node.
const MAX_NAMED: usize = 5;

/// Call it before the test deploys anything. It switches all nodes on, to ask them.
pub fn refuse_to_wipe_data(lab: &dyn ChaosTarget) -> Result<()> {
    let _lock = chaos_lock(lab)?;
    faults::heal_all(lab)?;
    refuse_to_wipe_visible_data(lab)
}

/// For a dry run, which leaves out the nodes that are off.
pub fn refuse_to_wipe_visible_data(lab: &dyn ChaosTarget) -> Result<()> {
    lab.require_lab("--wipe")?;
    let client = Client::open(lab)?;
    let api = client.lab_api()?;
    wait::until("the API server", stretched(API_LIMIT), || api.settings().map_err(|error| error.to_string()))?;
    let skipped = scenario::irreplaceable_members(lab.topology());
    let mut nodes = Vec::new();
    for node in lab.topology().nodes.iter().filter(|node| !skipped.contains(&node.name)) {
        if lab.power(&node.name)? == Power::On {
            nodes.push(node.name.clone());
        }
    }
    refuse_to_wipe_nodes(lab, api, &nodes, &Expendable::default())
}

/// Fails if one of these nodes has data that is not the test's `own`.
pub(crate) fn refuse_to_wipe_nodes(lab: &dyn ChaosTarget, api: &Api, nodes: &[String], own: &Expendable) -> Result<()> {
    let machines = lab.require_lab("--wipe")?;
    let mut lines = String::new();
    for node in nodes {
        let mut data = lifecycle::stored_on(machines, api, node, own)?;
        if data.len() > MAX_NAMED {
            let more = data.split_off(MAX_NAMED).len();
            data.push(format!("{more} more"));
        }
        if !data.is_empty() {
            lines += &format!("\n    {node}: {}", printable(&data.join(", ")));
        }
    }
    if lines.is_empty() {
        return Ok(());
    }
    let how = "test your manifests in a new lab with --fresh, or pass --destructive to lose the data";
    Err(Error::format("--wipe would erase data that this test did not create", format!("{how}{lines}")))
}
