//! A lab on this machine that a context leads to. Its files show at once when no member can answer.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use trellis_proto::node_config::Role;

use crate::{output, platform};

/// What is needed of the lab's `lab.json`.
#[derive(Deserialize)]
struct LabFile {
    topology: Topology,
}

#[derive(Deserialize)]
struct Topology {
    name: String,
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    name: String,
    roles: Vec<Role>,
}

/// A lab on this machine.
#[derive(Clone, Debug)]
pub struct Lab {
    directory: PathBuf,
}

/// The lab's directory, if the endpoint is a socket in `LAB/nodes/NODE/run/`.
pub(crate) fn directory_of(endpoint: &str) -> Option<&Path> {
    let socket = Path::new(endpoint.strip_prefix("unix://")?);
    socket.ancestors().nth(3).filter(|directory| directory.ends_with("nodes"))?.parent()
}

impl Lab {
    /// `None` unless all endpoints are sockets of one lab.
    pub fn of(endpoints: &[String]) -> Option<Self> {
        let directory = directory_of(endpoints.first()?)?;
        let is_one_lab = endpoints.iter().all(|endpoint| directory_of(endpoint) == Some(directory));
        is_one_lab.then(|| Self { directory: directory.to_owned() })
    }

    /// Says how to start the lab, if all its control-plane nodes are certainly off.
    pub(crate) fn why_off(&self) -> Option<String> {
        let file: LabFile = serde_json::from_slice(&fs::read(self.directory.join("lab.json")).ok()?).ok()?;
        let Topology { name, nodes } = file.topology;
        let mut members = nodes.iter().filter(|node| node.roles.contains(&Role::ControlPlane));
        if !members.all(|node| self.is_off(node)) {
            return None;
        }
        let name = output::escaped(&name);
        let option = if name == "lab" { String::new() } else { format!(" -n {name}") };
        let state = if nodes.iter().all(|node| self.is_off(node)) {
            format!("lab {name} is stopped")
        } else {
            format!("all control-plane nodes of lab {name} are off")
        };
        Some(format!("{state}; run `trellis-lab{option} start --all`"))
    }

    /// The socket counts too, because /proc may hide the lab's processes from this user.
    fn is_off(&self, node: &Node) -> bool {
        let directory = self.directory.join("nodes").join(&node.name);
        let has_init = match fs::read_to_string(directory.join("init.pid")) {
            Ok(record) => is_running(&record),
            Err(error) => error.kind() != ErrorKind::NotFound,
        };
        !has_init && !platform::socket::is_listening(&directory.join("run/api.sock"))
    }
}

/// `record` holds a process ID and the start time of that process.
fn is_running(record: &str) -> bool {
    let Some((pid, started)) = record.trim().split_once(' ') else { return false };
    start_time(pid).is_some_and(|ticks| ticks.to_string() == started)
}

#[cfg(target_os = "linux")]
fn start_time(pid: &str) -> Option<u64> {
    Some(procfs::process::Process::new(pid.parse().ok()?).ok()?.stat().ok()?.starttime)
}

#[cfg(not(target_os = "linux"))]
fn start_time(_: &str) -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_lab_is_off_when_no_member_has_its_init() {
        let root = tempfile::tempdir().unwrap();
        let nodes = r#"[{"name": "a", "roles": ["control-plane"]}, {"name": "b", "roles": ["worker"]}]"#;
        fs::write(root.path().join("lab.json"), format!(r#"{{"topology": {{"name": "x", "nodes": {nodes}}}}}"#))
            .unwrap();
        let socket = format!("unix://{}/nodes/a/run/api.sock", root.path().display());
        assert!(Lab::of(&[socket.clone(), "https://192.0.2.1:6443".to_owned()]).is_none());
        let lab = Lab::of(&[socket]).unwrap();
        let record_init = |node: &str, started: &str| {
            let directory = root.path().join("nodes").join(node);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("init.pid"), format!("{} {started}\n", std::process::id())).unwrap();
        };
        let started = start_time(&std::process::id().to_string()).unwrap().to_string();

        // After a reboot, another process may have the ID.
        record_init("a", "0");
        assert_eq!(lab.why_off().unwrap(), "lab x is stopped; run `trellis-lab -n x start --all`");
        record_init("b", &started);
        assert!(lab.why_off().unwrap().starts_with("all control-plane nodes of lab x are off"));
        record_init("a", &started);
        assert_eq!(lab.why_off(), None);
    }
}
