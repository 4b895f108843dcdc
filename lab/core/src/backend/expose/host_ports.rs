//! `trellis-lab expose host/NAME PORT`: lets Pods reach a port on the host's loopback interface through a Service.
//!
//! Each port has a record in the lab's directory and a background process that the nodes reach. The records
//! decide what is reachable; the Services follow them, also after a snapshot was restored.

use std::{
    collections::BTreeMap,
    fmt, fs,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::Range,
};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trellis_model::{Resource, apply::LAST_APPLIED};

use super::Ports;
use crate::{
    Error, Result,
    backend::{
        Lifecycle, Namespaces, Vagrant,
        helper::Helper,
        to_host::{self, Route, ServicePort},
    },
    base::text_file::read_json,
    client::Api,
};

const SUBCOMMAND: &str = "host-forward";
/// Where the processes listen on the nodes: above NodePorts and the kernel's ephemeral ports. The host's own port
/// number may be in use there.
const NODE_PORTS: Range<u16> = 61_000..62_000;
/// Holds the node port that was assigned last. They are used in turn, so that a Service that a snapshot brings back
/// does not lead to another server until it is deleted.
const LAST_NODE_PORT_FILE: &str = "host-port.last";
const KINDS: [Resource; 2] = [Resource::Service, Resource::EndpointSlice];
const MAX_HOST_PORTS: usize = 32;
/// Marks the objects that this module owns. Its value is their name, so that it does not mark a copy.
const LABEL: &str = "trellis.dev/lab-host-port";

/// One port of the host that Pods can reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    namespace: String,
    service: String,
    /// The Service's port.
    port: u16,
    host_port: u16,
    node_port: u16,
}

impl HostPort {
    /// Where Pods reach it.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}.{}.svc.cluster.local:{}", self.service, self.namespace, self.port)
    }

    fn is_of(&self, namespace: &str, service: &str) -> bool {
        self.namespace == namespace && self.service == service
    }

    fn start(&self, lab: &dyn Lifecycle) -> Result<()> {
        to_host::start(&helper(lab, self.node_port), SUBCOMMAND, self.node_port)
    }

    fn store(&self, lab: &dyn Lifecycle) -> Result<()> {
        let helper = helper(lab, self.node_port);
        let (part, record) = (helper.file("part"), helper.file("json"));
        let text = serde_json::to_vec(self).map_err(|e| Error::io("encode a host port")(e.into()))?;
        let stored = fs::write(&part, text).and_then(|()| fs::rename(&part, &record));
        stored.map_err(Error::io(record.display().to_string()))
    }

    /// Ends the process, and with it the open connections.
    pub(super) fn remove(&self, lab: &dyn Lifecycle) -> Result<()> {
        let helper = helper(lab, self.node_port);
        helper.stop()?;
        for extension in ["pid", "ready", "log"] {
            // What remains goes with the lab.
            let _ = fs::remove_file(helper.file(extension));
        }
        let record = helper.file("json");
        fs::remove_file(&record).map_err(Error::io(record.display().to_string()))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> host/{} port {} on this machine", self.address(), self.service, self.host_port)
    }
}

fn helper_name(node_port: u16) -> String {
    format!("host-port-{node_port}")
}

fn helper(lab: &dyn Lifecycle, node_port: u16) -> Helper<'_> {
    Helper::new(lab, helper_name(node_port))
}

fn load(lab: &dyn Lifecycle, node_port: u16) -> Result<HostPort> {
    read_json(&helper(lab, node_port).file("json"))
}

/// The ports that were exposed and not stopped.
pub fn list(lab: &dyn Lifecycle) -> Result<Vec<HostPort>> {
    let recorded = NODE_PORTS.filter(|port| helper(lab, *port).file("json").exists());
    recorded.map(|port| load(lab, port)).collect()
}

/// The record for a request: one of `existing`, or a new one.
fn plan(existing: &[HostPort], last_node_port: u16, namespace: &str, service: &str, ports: &Ports) -> Result<HostPort> {
    let refuse = |how: String| Error::Lacking { what: format!("cannot expose host/{service}"), how };
    if let Some(problem) = trellis_model::names::check_dns1035_label(service).into_iter().next() {
        return Err(refuse(format!("its name becomes that of a Service: {problem}")));
    }
    let host_port = ports.local;
    let port = ports.service.as_ref().map_or(Some(host_port), |text| text.parse().ok());
    let Some(port) = port.filter(|port| *port != 0 && host_port != 0) else {
        return Err(refuse(
            "give this machine's port as a number, as in 5432, or 15432:5432 for another port in the lab".to_owned(),
        ));
    };
    match existing.iter().find(|other| other.is_of(namespace, service) && other.port == port) {
        Some(same) if same.host_port == host_port => return Ok(same.clone()),
        Some(other) => {
            let stop = format!("expose --stop host/{service} {} --namespace {namespace}", other.host_port);
            return Err(refuse(format!("its port is in use ({other}); release it with `{stop}`")));
        }
        None => {}
    }
    let mut in_turn = NODE_PORTS.filter(|port| *port > last_node_port).chain(NODE_PORTS);
    let free = in_turn.find(|port| existing.iter().all(|other| other.node_port != *port));
    let Some(node_port) = free.filter(|_| existing.len() < MAX_HOST_PORTS) else {
        return Err(refuse(format!("a lab has at most {MAX_HOST_PORTS} host ports")));
    };
    Ok(HostPort { namespace: namespace.to_owned(), service: service.to_owned(), port, host_port, node_port })
}

/// Creates the Service, or adds a port to it. Repeating a request repairs what is missing.
pub fn start(lab: &dyn Lifecycle, namespace: &str, service: &str, ports: &Ports) -> Result<HostPort> {
    let _lock = lab.lab_layout().lock()?;
    let mut all = list(lab)?;
    let last_file = lab.lab_layout().root.join(LAST_NODE_PORT_FILE);
    let last_node_port = fs::read_to_string(&last_file).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    let wanted = plan(&all, last_node_port, namespace, service, ports)?;
    if !lab.has_running_member()? {
        let how = format!("run `{} start --all`", lab.command());
        return Err(Error::lacking(format!("lab {} is stopped", lab.topology().name), how));
    }
    if !all.contains(&wanted) {
        fs::write(&last_file, wanted.node_port.to_string()).map_err(Error::io(last_file.display().to_string()))?;
        all.push(wanted.clone());
    }
    let api = Api::open(&lab.lab_layout().contexts())?;
    apply_service(lab, &api, &all, namespace, service)?;
    wanted.store(lab)?;
    wanted.start(lab)?;
    Ok(wanted)
}

/// Ends access to `host_port` through the Service, or to all its ports if that is 0. Returns what was stopped.
/// It works without the control plane.
pub fn stop(lab: &dyn Lifecycle, namespace: &str, service: &str, host_port: u16) -> Result<Vec<HostPort>> {
    let _lock = lab.lab_layout().lock()?;
    let mut matching = list(lab)?;
    matching.retain(|port| port.is_of(namespace, service) && [0, port.host_port].contains(&host_port));
    matching.iter().try_for_each(|port| port.remove(lab))?;
    if lab.has_running_member()? {
        publish(lab);
    }
    Ok(matching)
}

/// Starts the processes that do not run. A failure is only reported, because the lab is useful without them.
pub(crate) fn resume(lab: &dyn Lifecycle) {
    if let Err(error) = list(lab).and_then(|all| all.iter().try_for_each(|port| port.start(lab))) {
        eprintln!("Warning: Pods cannot reach the host's ports: {error}");
    }
}

/// Makes the Services match the records and the lab's present nodes. A failure is only reported.
pub(crate) fn publish(lab: &dyn Lifecycle) {
    if !lab.lab_layout().contexts().exists() {
        return;
    }
    let warn = |error: Error| eprintln!("Warning: cannot update the Service of a host port: {error}");
    let update = || -> Result<()> {
        let (api, all) = (Api::open(&lab.lab_layout().contexts())?, list(lab)?);
        delete_stale_services(&api, &all)?;
        let services: BTreeMap<_, _> = all.iter().map(|port| ((&port.namespace, &port.service), port)).collect();
        for port in services.into_values() {
            apply_service(lab, &api, &all, &port.namespace, &port.service).unwrap_or_else(warn);
        }
        Ok(())
    };
    update().unwrap_or_else(warn);
}

/// A Service that the user has given a selector is theirs.
fn is_own(object: &Value) -> bool {
    object["metadata"]["labels"][LABEL] == object["metadata"]["name"] && object["spec"]["selector"].is_null()
}

fn delete_stale_services(api: &Api, all: &[HostPort]) -> Result<()> {
    // A slice outlives a Service that the user has deleted.
    for kind in KINDS {
        for object in api.wait(api.objects(kind, "").labels(LABEL).list())?.items.into_iter().filter(is_own) {
            let [namespace, name] =
                ["namespace", "name"].map(|key| object["metadata"][key].as_str().unwrap_or_default());
            if !all.iter().any(|port| port.is_of(namespace, name)) {
                api.remove(kind, namespace, name, None)?;
            }
        }
    }
    Ok(())
}

fn apply_service(lab: &dyn Lifecycle, api: &Api, all: &[HostPort], namespace: &str, name: &str) -> Result<()> {
    for kind in KINDS {
        if api.wait(api.objects(kind, namespace).get_opt(name))?.is_some_and(|existing| !is_own(&existing)) {
            let how = "delete it, or expose the host's port under another name";
            return Err(Error::lacking(format!("{kind} {name:?} already exists in namespace {namespace:?}"), how));
        }
    }
    let own = all.iter().filter(|port| port.is_of(namespace, name));
    let ports: Vec<ServicePort> = own
        .map(|port| ServicePort { name: format!("tcp-{}", port.port), port: port.port, node_port: port.node_port })
        .collect();
    for (kind, mut object) in KINDS.into_iter().zip(to_host::service_objects(lab, namespace, name, &ports)?) {
        object["metadata"]["labels"][LABEL] = json!(name);
        if api.wait(api.objects(kind, namespace).get_opt(name))?.is_none() {
            api.apply(&object)?;
        }
        // `apply --prune` would take an object with this annotation for one of the user's.
        object["metadata"]["annotations"][LAST_APPLIED] = Value::Null;
        api.patch(kind.name(), namespace, name, &object)?;
    }
    Ok(())
}

fn route(lab: &dyn Lifecycle, node_port: u16) -> Result<Route> {
    let port = load(lab, node_port)?.host_port;
    // Some development servers listen only on ::1.
    let host = vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port)), SocketAddr::from((Ipv6Addr::LOCALHOST, port))];
    Ok(Route { node_port, host, is_open: |_| true })
}

/// The body of the hidden `host-forward` subcommand. Runs until it is killed.
pub fn main(lab: Namespaces, node_port: u16) -> Result<()> {
    let route = route(&lab, node_port)?;
    to_host::run(lab, &helper_name(node_port), route)
}

/// [`main`] for VMs.
pub fn main_for_vms(lab: &Vagrant, node_port: u16) -> Result<()> {
    to_host::run_for_vms(lab, &helper_name(node_port), route(lab, node_port)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn request(existing: &[HostPort], service: &str, ports: &str) -> Result<HostPort> {
        plan(existing, 0, "default", service, &ports.parse().unwrap())
    }

    #[test]
    fn a_repeated_request_keeps_its_node_port_and_new_ones_take_turns() {
        let first = request(&[], "db", "15432:5432").unwrap();
        assert_eq!(first.to_string(), "db.default.svc.cluster.local:5432 -> host/db port 15432 on this machine");
        let second = request(std::slice::from_ref(&first), "db", "9187").unwrap();
        assert_eq!((second.port, second.host_port, second.node_port), (9187, 9187, first.node_port + 1));
        assert_eq!(request(&[first.clone(), second.clone()], "db", "9187").unwrap(), second);
        let after = |last| plan(std::slice::from_ref(&first), last, "default", "api", &"3000".parse().unwrap());
        assert_eq!(after(second.node_port).unwrap().node_port, second.node_port + 1);
        assert_eq!(after(NODE_PORTS.end - 1).unwrap().node_port, first.node_port + 1);
    }

    #[test]
    fn bad_requests_name_their_cause() {
        let mut all = Vec::new();
        for port in 1..=MAX_HOST_PORTS {
            all.push(request(&all, "db", &port.to_string()).unwrap());
        }
        for (service, ports, cause) in [
            ("My_DB", "5432", "its name becomes that of a Service"),
            ("db", "0", "as a number"),
            ("db", ":80", "as a number"),
            ("db", "80:0", "as a number"),
            ("db", "80:http", "as a number"),
            ("db", "80:1", "release it with `expose --stop host/db "),
            ("db", "80", "at most 32 host ports"),
        ] {
            let error = request(&all, service, ports).unwrap_err().to_string();
            assert!(error.contains(cause), "{service} {ports}: {error}");
        }
    }
}
