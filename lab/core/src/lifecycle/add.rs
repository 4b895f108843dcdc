//! `trellis-lab add`.

use trellis_model::Resource;

use super::{Exclusive, images, open_cluster, update_contexts};
use crate::{
    Error, Result,
    backend::{Backend, Namespaces, namespaces::outside::registry},
    base::{
        progress::Progress,
        topology::{NewNode, Node, Topology},
    },
    client::Api,
    cluster::{up, voters::wait_for_voters},
};

/// Creates a node, joins it to the cluster, and waits until it is Ready and, as a member, votes.
pub fn add_node(lab: &Namespaces, new: &NewNode, progress: &Progress) -> Result<Node> {
    let _exclusive = Exclusive::acquire(lab, progress)?;
    let lab = lab.reload()?;
    let mut topology = lab.topology().clone();
    let node = topology.add(new, lab.gateway())?;
    let api = open_cluster(&lab)?;
    if let Some(api) = &api {
        refuse_name_in_use(api, &node.name)?;
    }
    progress.now(&format!("starting {}", node.name));
    let added = lab.create_node(topology, &node).and_then(|lab| {
        images::copy_imported(&lab, &node.name, progress);
        lab.start(&node.name)?;
        api.map_or(Ok(()), |api| join(&lab, &api, &node, progress))
    });
    if let Err(error) = added {
        let (command, name) = (lab.command(), &node.name);
        let how = format!("`{command} start {name}` tries again, and `{command} remove {name}` removes the node");
        return Err(Error::Lacking { what: format!("cannot add node {name}: {error}"), how });
    }
    Ok(node)
}

fn refuse_name_in_use(api: &Api, name: &str) -> Result<()> {
    let is_member = api.status()?.members.iter().any(|member| member.name == name);
    if !is_member && api.wait(api.objects(Resource::Node, "").get_opt(name))?.is_none() {
        return Ok(());
    }
    let how = "choose another name";
    Err(Error::lacking(format!("the cluster already has a node {name}, which is not one of the lab's"), how))
}

fn join(lab: &Namespaces, api: &Api, node: &Node, progress: &Progress) -> Result<()> {
    // Before the join, so that `start` has nothing else to complete after an interruption.
    update_contexts(lab)?;
    registry::publish(lab)?;
    crate::backend::expose::host_ports::publish(lab);
    up::join(lab, api, node)?;
    progress.done(&format!("{} joined", node.name));
    if node.is_control_plane() {
        wait_for_voters(api, &[&node.name])?;
        progress.done(&format!("{} is a voting member", node.name));
    }
    // Other nodes may be off.
    let alone = Topology { nodes: vec![node.clone()], ..lab.topology().clone() };
    up::wait_ready(api, &alone, &Progress::quiet())
}
