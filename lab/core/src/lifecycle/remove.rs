//! `trellis-lab remove`: drain the node, take it out of the cluster, and delete it.

use std::{process::Stdio, time::Duration};

use serde_json::json;
use trellis_model::Resource;
use trellis_proto::{api::Member, patience::stretched};

use super::{Exclusive, node_data, open_cluster, readiness, update_contexts, volumes};
use crate::{
    Error, Result,
    backend::{Backend, ChaosBackend, Namespaces, Power},
    base::{
        error::{indented, require_success},
        progress::Progress,
        topology::Node,
        wait,
    },
    client::Api,
    cluster::up,
};

/// A new leader needs a moment to hear from every member.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(3);

/// What `remove` may do. Nothing permits it to break the quorum.
#[derive(Clone, Copy, Debug)]
pub struct Removal {
    /// Move the node's provisioned volumes to other nodes.
    pub move_volumes: bool,
    /// Delete the volumes, host data and backups that remain on it.
    pub delete_volumes: bool,
    /// Evict Pods without a controller, and go on if the drain fails.
    pub force: bool,
    /// The limit for the drain.
    pub timeout: Duration,
}

/// Removes a node, on or off. Returns the volumes whose data was deleted with it.
pub fn remove_node(lab: &Namespaces, name: &str, removal: Removal, progress: &Progress) -> Result<Vec<String>> {
    let _exclusive = Exclusive::acquire(lab, progress)?;
    let lab = lab.reload()?;
    let node = lab.topology().node(name)?;
    if node.is_control_plane() && lab.topology().control_planes().count() == 1 {
        let how =
            format!("add another with `{0} add --control-plane`, or remove the lab with `{0} down`", lab.command());
        return Err(refusal(name, "it is the only control-plane node", how));
    }
    if lab.topology().hub.as_deref() == Some(name) {
        let how = format!("remove the lab with `{} down`", lab.command());
        return Err(refusal(name, "it is the hub of the nodes behind NAT", how));
    }
    let api = open_cluster(&lab)?;
    if lab.power(name)? == Power::Off {
        // This mounts its disk, which has its configuration and may hold retained directories.
        lab.kill(name)?;
    }
    let Some(api) = api else {
        if up::has_joined(lab.layout(), name) {
            let how =
                format!("take it out of that cluster, and run `{} exec {name} -- trellis node reset`", lab.command());
            return Err(refusal(name, "it belongs to a cluster that the lab did not create", how));
        }
        return lab.delete_node(node).map(|_| Vec::new());
    };
    let remover = Remover { lab: &lab, api: &api, node, removal, progress };
    let deleted = remover.evacuate()?;
    remover.leave_cluster()?;
    let remaining = lab.delete_node(node)?;
    update_contexts(&remaining)?;
    // A stale endpoint gets no traffic, because only its own node would use it.
    let _ = crate::backend::namespaces::outside::registry::publish(&remaining);
    crate::backend::expose::host_ports::publish(&remaining);
    Ok(deleted)
}

fn refusal(node: &str, why: &str, how: String) -> Error {
    Error::Lacking { what: format!("cannot remove node {node}, because {why}"), how }
}

struct Remover<'a> {
    lab: &'a Namespaces,
    api: &'a Api,
    node: &'a Node,
    removal: Removal,
    progress: &'a Progress,
}

impl Remover<'_> {
    /// Returns the volumes that remain on the node. After a failure the node is as schedulable as before.
    fn evacuate(&self) -> Result<Vec<String>> {
        let name = &self.node.name;
        self.check_quorum()?;
        self.check_files()?;
        let object = self.api.wait(self.api.objects(Resource::Node, "").get_opt(name))?;
        let Some(object) = object.filter(|_| self.has_running_agent()) else { return self.check_volumes() };
        if !self.removal.move_volumes {
            self.check_volumes()?;
        }
        // Both may have changed during the drain.
        let evacuated = self.drain().and_then(|()| self.check_quorum()).and_then(|()| self.check_volumes());
        if evacuated.is_err()
            && object["spec"]["unschedulable"] != true
            && self.api.patch("Node", "", name, &json!({"spec": {"unschedulable": null}})).is_ok()
        {
            self.progress.done(&format!("{name} is schedulable again"));
        }
        evacuated
    }

    fn has_running_agent(&self) -> bool {
        let daemons = self.lab.daemons(&self.node.name).unwrap_or_default();
        daemons.iter().any(|daemon| daemon.name == "node-agent" && daemon.pid.is_some())
    }

    fn check_quorum(&self) -> Result<()> {
        let name = &self.node.name;
        let is_on = |member: &str| self.lab.power(member).map_or(true, |power| power == Power::On);
        readiness::wait_for_leader(self.api, readiness::ELECTION_TIMEOUT)?;
        let checked = wait::until("a quorum", stretched(CONTACT_TIMEOUT), || {
            let status = self.api.status().map_err(|error| error.to_string())?;
            quorum_shortfall(&status.members, name, is_on).map_or(Ok(()), Err)
        });
        match checked {
            Err(Error::Deadline { last, .. }) => {
                let how = "start or remove the unreachable members first".to_owned();
                Err(refusal(name, &format!("the control plane would lose its quorum ({last})"), how))
            }
            checked => checked,
        }
    }

    fn check_volumes(&self) -> Result<Vec<String>> {
        let name = &self.node.name;
        let directories = volumes::directories(&self.lab.layout().node(name))?;
        let volumes = volumes::on_node(self.api, &directories, name, &Default::default())?;
        if volumes.is_empty() || self.removal.delete_volumes {
            return Ok(volumes);
        }
        let keep = if !self.has_running_agent() {
            "start the node and pass --move-volumes to move it"
        } else if self.removal.move_volumes {
            "only bound, provisioned volumes can be moved; copy the data elsewhere"
        } else {
            "pass --move-volumes to move it"
        };
        let why = format!("it has the data of {}", volumes.join(", "));
        Err(refusal(name, &why, format!("{keep}, or pass --delete-volumes to lose it")))
    }

    /// Host data and backups.
    fn check_files(&self) -> Result<()> {
        if self.removal.delete_volumes {
            return Ok(());
        }
        let name = &self.node.name;
        let before = self.lab.power(name)?;
        match before {
            Power::On => {}
            // Its daemons stay off.
            Power::Off => self.lab.start(name)?,
            Power::Paused => self.lab.resume(name)?,
        }
        let files = node_data::files_on(self.lab, self.api, name, &Default::default());
        match before {
            Power::On => {}
            Power::Off => self.lab.power_off(name)?,
            Power::Paused => self.lab.pause(name)?,
        }
        let how = "copy that elsewhere and delete it, or pass --delete-volumes to lose it".to_owned();
        match files {
            Ok(files) if files.is_empty() => Ok(()),
            Ok(files) => Err(refusal(name, &format!("it has {}", files.join(", ")), how)),
            Err(error) => Err(refusal(name, &format!("it may have data ({error})"), how)),
        }
    }

    fn drain(&self) -> Result<()> {
        let Removal { move_volumes, force, timeout, .. } = self.removal;
        let name = &self.node.name;
        self.progress.now(&format!("draining {name}"));
        let mut command = self.lab.layout().cli_command(&self.lab.cli());
        command.args(["drain", name, "--ignore-daemonsets", "--delete-emptydir-data"]);
        command.arg(format!("--timeout={}s", timeout.as_secs()));
        command.args(force.then_some("--force")).args(move_volumes.then_some("--move-volumes"));
        let output = command.stdin(Stdio::null()).output().map_err(Error::io("run trellis drain"))?;
        let reasons = |stderr: &str| indented(stderr.lines().filter(|line| !line.contains("stays cordoned")));
        match require_success(format!("draining node {name}"), output, reasons) {
            Ok(_) => self.progress.done(&format!("{name} is drained")),
            Err(error) if force => self.progress.done(&format!("Warning: {error}")),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// The Node goes after the power, because a running agent would register it again.
    fn leave_cluster(&self) -> Result<()> {
        let name = &self.node.name;
        if self.is_member()? {
            self.progress.now(&format!("removing member {name}"));
            // A call that is repeated after a change of leader finds no such member.
            if let Err(error) = self.api.remove_member(name)
                && self.is_member()?
            {
                return Err(error);
            }
            self.progress.done(&format!("{name} is no longer a member"));
        }
        self.lab.power_off(name)?;
        readiness::wait_for_leader(self.api, readiness::ELECTION_TIMEOUT)?;
        self.api.remove(Resource::Node, "", name, None)?;
        // Frees the name of a node that joined but never registered. For any other it fails.
        let _ = self.api.remove_member(name);
        Ok(())
    }

    fn is_member(&self) -> Result<bool> {
        let status = readiness::wait_for_leader(self.api, readiness::ELECTION_TIMEOUT)?;
        Ok(status.members.iter().any(|member| member.name == self.node.name))
    }
}

/// Describes the voters that would remain, unless a majority of them is up.
fn quorum_shortfall(members: &[Member], leaving: &str, is_on: impl Fn(&str) -> bool) -> Option<String> {
    let remaining = members.iter().filter(|member| member.role != "learner" && member.name != leaving);
    let (up, down): (Vec<&Member>, Vec<&Member>) =
        remaining.partition(|member| member.reachable() && is_on(&member.name));
    if up.len() > down.len() {
        return None;
    }
    let unreachable: Vec<&str> = down.iter().map(|member| member.name.as_str()).collect();
    Some(match unreachable.as_slice() {
        [] => "no voting member would remain".to_owned(),
        names => format!("{} members would remain; unreachable: {}", up.len() + down.len(), names.join(", ")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each of n1, n2, …: up, down, or a learner.
    fn members(states: &str) -> Vec<Member> {
        let member = |(index, state): (usize, char)| Member {
            name: format!("n{}", index + 1),
            role: if state == 'l' { "learner" } else { "follower" }.to_owned(),
            reachable: Some(state != 'd'),
            ..Member::default()
        };
        states.chars().enumerate().map(member).collect()
    }

    #[test]
    fn a_removal_must_leave_a_majority_of_the_voters_up() {
        for (states, leaving, allowed) in [
            ("uuu", "n1", true),
            ("uud", "n1", false),
            ("uud", "n3", true),
            ("uud", "worker", true),
            ("uu", "n2", true),
            ("ul", "n1", false),
            ("uudl", "n1", false),
            ("uuud", "n1", true),
            ("uuudd", "n1", false),
        ] {
            assert_eq!(quorum_shortfall(&members(states), leaving, |_| true).is_none(), allowed, "{states} {leaving}");
        }
        // The leader has not noticed yet that n3 is off.
        assert!(quorum_shortfall(&members("uuu"), "n1", |name| name != "n3").is_some());
    }
}
