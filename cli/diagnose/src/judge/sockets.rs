//! What listens in a Pod, and why a program cannot.

use std::collections::BTreeSet;
use std::net::IpAddr;

use trellis_model::k8s_openapi::api::core::v1::{Container, Pod};
use trellis_proto::evidence::{Listener, Listeners};

use super::suspect::Suspect;
use super::{pod_info, program};
use crate::context::Context;
use crate::object::{Parts, containers, items, text};
use crate::report::{Code, Finding, Reason};
use crate::text::{mentions, some_of};

pub(super) fn current<'a>(cx: Context<'a>, pod: &Pod) -> Option<&'a Listeners> {
    program::inspect(cx, pod)?.listeners.as_ref()
}

pub(super) fn is_loopback(socket: &Listener) -> bool {
    socket.address.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
}

pub(super) fn tcp(listeners: &Listeners) -> impl Iterator<Item = &Listener> {
    listeners.sockets.iter().filter(|socket| !socket.udp)
}

pub(super) fn describe(listeners: &Listeners) -> String {
    if listeners.sockets.is_empty() {
        return "nothing listens in the Pod".to_owned();
    }
    let sockets = listeners.sockets.iter().map(|Listener { address, port, udp }| {
        let protocol = if *udp { "/UDP" } else { "" };
        if address.contains(':') {
            format!("[{address}]:{port}{protocol}")
        } else {
            format!("{address}:{port}{protocol}")
        }
    });
    format!("the Pod listens on {}", some_of(sockets))
}

fn numbers(text: &str) -> impl Iterator<Item = u32> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '.');
    words.filter_map(|word| word.parse::<u16>().ok()).map(u32::from)
}

/// The numbers in a container's ports and command, which may be ports that it uses.
fn named_ports(spec: &Container) -> impl Iterator<Item = u32> {
    let declared = items(&spec.ports).map(|port| port.container_port.unsigned_abs());
    declared.chain(items(&spec.command).chain(items(&spec.args)).flat_map(|word| numbers(word)))
}

/// The open TCP ports that no other running container accounts for.
pub(super) fn own_ports(container: &Suspect<'_>, listeners: &Listeners) -> BTreeSet<u32> {
    let spec = container.pod.spec();
    if spec.host_network == Some(true) {
        return BTreeSet::new();
    }
    let has_started = |name: &str| {
        pod_info::statuses(container.pod).any(|status| status.name == name && status.started == Some(true))
    };
    let others = containers(spec).filter(|other| other.name != container.name && has_started(&other.name));
    let theirs: BTreeSet<u32> = others.flat_map(named_ports).collect();
    tcp(listeners)
        .filter(|socket| !is_loopback(socket) && !theirs.contains(&socket.port))
        .map(|socket| socket.port)
        .collect()
}

pub(super) fn cannot_bind(container: &Suspect<'_>) -> Option<Finding> {
    let finding = port_in_use(container).or_else(|| privileged_port(container));
    finding.or_else(|| {
        let line = container
            .logged(&["assign requested address", "address not available"])
            .filter(|line| mentions(line, &["bind", "listen"]))?;
        let cause = format!("container {:?} binds an address that its Pod does not have", container.name);
        Some(Finding::new(Reason::Crash, cause, "make the program listen on 0.0.0.0").with([line.clone()]))
    })
}

fn port_in_use(container: &Suspect<'_>) -> Option<Finding> {
    let line = container.logged(&["address already in use", "address in use", "eaddrinuse"])?;
    let (spec, name) = (container.pod.spec(), container.name);
    let open: BTreeSet<u32> =
        current(container.cx, container.pod).into_iter().flat_map(tcp).map(|socket| socket.port).collect();
    let only = open.first().copied().filter(|_| open.len() == 1);
    let port = named_ports(container.spec).chain(numbers(line)).find(|port| open.contains(port)).or(only);
    let port = port.map_or("its port".to_owned(), |port| format!("port {port}"));
    let (cause, fix) = if spec.host_network == Some(true) {
        let cause =
            format!("container {name:?} has hostNetwork, and {port} is taken on node {}", text(&spec.node_name));
        (cause, "use another port, or remove hostNetwork. Replicas stay apart only if the port is declared under ports")
    } else if pod_info::statuses(container.pod).any(|other| other.name != name && other.started == Some(true)) {
        let cause = format!("container {name:?} cannot bind {port}, because another container of the Pod has it");
        (cause, "give each container its own port: those of a Pod share one network")
    } else {
        return None;
    };
    Some(Finding::new(Reason::Crash, cause, fix).code(Code::PortInUse).with([line.clone()]))
}

fn privileged_port(container: &Suspect<'_>) -> Option<Finding> {
    let line = container
        .logged(&["permission denied", "eacces"])
        .filter(|line| mentions(line, &["bind", "listen"]) && !mentions(line, &["unix", ".sock"]))?;
    let process = container.facts()?.files.as_ref()?;
    let first = current(container.cx, container.pod).map_or(1024, |listeners| listeners.first_unprivileged_port);
    if first <= 1 || process.capabilities.iter().any(|has| has == "NET_BIND_SERVICE") {
        return None;
    }
    let cause = format!(
        "container {:?} runs as user {} without NET_BIND_SERVICE, so it cannot bind a port below {first}",
        container.name, process.uid
    );
    let other = match process.uid {
        0 => ", or add the capability NET_BIND_SERVICE",
        _ if container.pod.spec().host_network == Some(true) => "",
        _ => ", or set net.ipv4.ip_unprivileged_port_start to 0 in the Pod's securityContext.sysctls",
    };
    let fix = format!("listen on a port from {first} up, such as 8080{other}");
    Some(Finding::new(Reason::Crash, cause, fix).code(Code::PrivilegedPort).with([line.clone()]))
}
