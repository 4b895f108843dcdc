//! `trellis-lab expose`: publishes a Service on the host's 127.0.0.1, or on request on another of its addresses.
//!
//! Each published port has a background process (see [`forward`]) and a record in the lab's directory.

pub mod forward;
pub mod host_ports;
pub mod tunnel;

use std::{
    fmt, fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    os::fd::OwnedFd,
    path::PathBuf,
    str::FromStr,
};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use trellis_model::Resource;

use super::{Lifecycle, helper::Helper};
use crate::{Error, Result, base::text_file::read_json, client::Api};

/// The `PORT` argument: `LOCAL`, `LOCAL:SERVICE_PORT` or `:SERVICE_PORT`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ports {
    /// The port on the host; 0 picks a free one.
    pub local: u16,
    /// A number or name from the Service's `spec.ports`.
    pub service: Option<String>,
}

impl FromStr for Ports {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (local, service) = match text.split_once(':') {
            Some((_, "")) => return Err("expected a Service port's number or name after the colon".to_owned()),
            Some(("", service)) => ("0", Some(service.to_owned())),
            Some((local, service)) => (local, Some(service.to_owned())),
            None => (text, None),
        };
        let local = local.parse().map_err(|_| "expected a port from 0 to 65535, or LOCAL:SERVICE_PORT".to_owned())?;
        Ok(Self { local, service })
    }
}

/// Parses `service/NAME`, with kubectl's other spellings of the kind, or a bare name.
pub(crate) fn parse_service(text: &str) -> Result<String, String> {
    match text.split_once('/').unwrap_or(("service", text)) {
        ("service" | "services" | "svc", name) if !name.is_empty() => Ok(name.to_owned()),
        _ => {
            Err("expected service/NAME or host/NAME; to reach a Pod or a Deployment, use `trellis port-forward`"
                .to_owned())
        }
    }
}

/// The first argument of `expose`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// A Service that the host is to reach.
    Service(String),
    /// The name under which Pods are to reach a port of the host.
    Host(String),
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.strip_prefix("host/") {
            Some("") => Err("expected host/NAME, where NAME is what Pods will connect to".to_owned()),
            Some(name) => Ok(Self::Host(name.to_owned())),
            None => parse_service(text).map(Self::Service),
        }
    }
}

/// One published port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposed {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub service: String,
    /// The Service's port.
    pub port: u16,
    /// The address on the host.
    #[serde(default = "loopback")]
    pub local_address: IpAddr,
    /// The port on the host.
    pub local_port: u16,
    /// Whether the Service's port looks like HTTPS. Only the printed URL depends on it.
    pub https: bool,
}

fn loopback() -> IpAddr {
    Ipv4Addr::LOCALHOST.into()
}

impl Exposed {
    /// Where the host reaches it.
    #[must_use]
    pub fn url(&self) -> String {
        format!(
            "{}://{}",
            if self.https { "https" } else { "http" },
            SocketAddr::new(self.local_address, self.local_port)
        )
    }

    fn helper<'a>(&self, lab: &'a dyn Lifecycle) -> Helper<'a> {
        helper(lab, self.local_port)
    }

    fn remove_files(&self, lab: &dyn Lifecycle) {
        for extension in ["pid", "json", "ready", "log"] {
            // What remains goes with the lab.
            let _ = fs::remove_file(self.helper(lab).file(extension));
        }
    }
}

impl fmt::Display for Exposed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} -> service/{} port {} in namespace {}", self.url(), self.service, self.port, self.namespace)
    }
}

fn helper(lab: &dyn Lifecycle, local_port: u16) -> Helper<'_> {
    Helper::new(lab, format!("expose-{local_port}"))
}

/// Publishes a Service. If it is published already as requested, returns that port.
pub fn start(lab: &dyn Lifecycle, namespace: &str, name: &str, ports: &Ports) -> Result<Exposed> {
    start_on(lab, namespace, name, loopback(), ports)
}

/// Like [`start`], on this address of the host.
pub fn start_on(
    lab: &dyn Lifecycle,
    namespace: &str,
    name: &str,
    local_address: IpAddr,
    ports: &Ports,
) -> Result<Exposed> {
    let api = Api::open(&lab.lab_layout().contexts())?;
    let service = api.wait(api.objects(Resource::Service, namespace).get_opt(name))?;
    let how = "`trellis get services -A` lists the Services; --namespace selects another namespace";
    let missing = || Error::lacking(format!("service {name:?} not found in namespace {namespace:?}"), how);
    let refused = |how| Error::lacking(format!("cannot expose service/{name}"), how);
    let (address, https) = select(&service.ok_or_else(missing)?, ports).map_err(refused)?;
    let (namespace, service) = (namespace.to_owned(), name.to_owned());
    let wanted = Exposed { namespace, service, port: address.port(), local_address, local_port: ports.local, https };

    let _lock = lab.lab_layout().lock()?;
    for other in list(lab)? {
        let is_same =
            (&other.namespace, &other.service, other.port) == (&wanted.namespace, &wanted.service, wanted.port);
        if is_same && other.local_address == local_address && [0, other.local_port].contains(&ports.local) {
            return Ok(other);
        }
        if other.local_port == ports.local {
            let stop =
                format!("expose --stop service/{} {} --namespace {}", other.service, ports.local, other.namespace);
            let how = format!("choose another port, or release this one with `{} {stop}`", lab.command());
            return Err(Error::lacking(format!("port {} is in use: {other}", ports.local), how));
        }
    }
    let local = SocketAddr::new(local_address, ports.local);
    let io = || Error::io(format!("listen on {local}"));
    let listener = TcpListener::bind(local).map_err(io())?;
    let exposed = Exposed { local_port: listener.local_addr().map_err(io())?.port(), ..wanted };
    let helper = exposed.helper(lab);
    let record = helper.file("json");
    let text = serde_json::to_vec(&exposed).map_err(|e| Error::io("encode a published port")(e.into()))?;
    fs::write(&record, text).map_err(Error::io(record.display().to_string()))?;
    let _ = fs::remove_file(ready_file(lab, exposed.local_port));
    let mut command = helper.subcommand("expose-forward")?;
    // The child inherits the listening socket as its standard input.
    command.arg(address.ip().to_string()).stdin(OwnedFd::from(listener));
    helper.start(command, || ready_file(lab, exposed.local_port).exists())?;
    Ok(exposed)
}

/// Created by the forwarding process once it serves.
fn ready_file(lab: &dyn Lifecycle, local_port: u16) -> PathBuf {
    helper(lab, local_port).file("ready")
}

fn load(lab: &dyn Lifecycle, local_port: u16) -> Result<Exposed> {
    read_json(&helper(lab, local_port).file("json"))
}

/// The published ports, in order.
pub fn list(lab: &dyn Lifecycle) -> Result<Vec<Exposed>> {
    let mut all = recorded(lab)?;
    all.retain(|exposed| exposed.helper(lab).process().is_some());
    Ok(all)
}

/// Publishes again what was published when the lab stopped, and warns about what cannot be. The API must answer.
pub(crate) fn resume(lab: &dyn Lifecycle) -> Result<()> {
    for exposed in recorded(lab)?.into_iter().filter(|exposed| exposed.helper(lab).process().is_none()) {
        let ports = Ports { local: exposed.local_port, service: Some(exposed.port.to_string()) };
        if let Err(error) = start_on(lab, &exposed.namespace, &exposed.service, exposed.local_address, &ports) {
            eprintln!("Warning: {} is no longer published: {error}", exposed.url());
            exposed.remove_files(lab);
        }
    }
    // A snapshot may be older than the host ports.
    host_ports::publish(lab);
    Ok(())
}

/// Stops publishing everything, in both directions, and leaves the Services alone.
pub(crate) fn stop_all(lab: &dyn Lifecycle) -> Result<()> {
    for exposed in recorded(lab)? {
        exposed.helper(lab).stop()?;
        exposed.remove_files(lab);
    }
    host_ports::list(lab)?.iter().try_for_each(|port| port.remove(lab))
}

/// Including the ports whose process has ended.
fn recorded(lab: &dyn Lifecycle) -> Result<Vec<Exposed>> {
    let root = &lab.lab_layout().root;
    let entries = fs::read_dir(root).map_err(Error::io(root.display().to_string()))?;
    let mut ports: Vec<u16> = entries
        .filter_map(|entry| {
            entry.ok()?.file_name().to_str()?.strip_prefix("expose-")?.strip_suffix(".pid")?.parse().ok()
        })
        .collect();
    ports.sort_unstable();
    ports.into_iter().map(|port| load(lab, port)).collect()
}

/// Stops publishing a Service: on `local_port`, or on all its ports if that is 0. Returns what was stopped.
pub fn stop(lab: &dyn Lifecycle, namespace: &str, name: &str, local_port: u16) -> Result<Vec<Exposed>> {
    let _lock = lab.lab_layout().lock()?;
    let mut matching = recorded(lab)?;
    matching.retain(|e| e.namespace == namespace && e.service == name && [0, e.local_port].contains(&local_port));
    for exposed in &matching {
        exposed.helper(lab).stop()?;
        exposed.remove_files(lab);
    }
    Ok(matching)
}

fn cluster_ip(service: &Value) -> Option<IpAddr> {
    service["spec"]["clusterIP"].as_str()?.parse().ok()
}

/// The address to connect to, and whether it looks like HTTPS.
fn select(service: &Value, wanted: &Ports) -> Result<(SocketAddr, bool), String> {
    let Some(address) = cluster_ip(service) else {
        return Err("it has no cluster IP; for a headless Service, use `trellis port-forward` to a Pod".to_owned());
    };
    let all = service["spec"]["ports"].as_array().into_iter().flatten();
    let tcp: Vec<(u16, &Value)> = all
        .filter(|port| port["protocol"].as_str().is_none_or(|protocol| protocol == "TCP"))
        .filter_map(|port| Some((u16::try_from(port["port"].as_u64()?).ok()?, port)))
        .collect();
    let chosen = match (&wanted.service, tcp.as_slice()) {
        (_, []) => return Err("it has no TCP port".to_owned()),
        (Some(text), _) => {
            tcp.iter().find(|(number, port)| text.parse() == Ok(*number) || port["name"] == text.as_str())
        }
        (None, [only]) => Some(only),
        (None, _) => tcp.iter().find(|(number, _)| *number == wanted.local),
    };
    let Some((number, port)) = chosen else {
        let numbers: Vec<String> = tcp.iter().map(|(number, _)| number.to_string()).collect();
        return Err(format!("choose one of its TCP ports ({}), as in 8080:{}", numbers.join(", "), numbers[0]));
    };
    let https = *number == 443 || port["name"] == "https" || port["appProtocol"] == "https";
    Ok((SocketAddr::new(address, *number), https))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_without_an_address_stays_on_loopback() {
        let stored = json!({"namespace": "n", "service": "s", "port": 80, "local_port": 8080, "https": false});
        let exposed: Exposed = serde_json::from_value(stored).unwrap();
        assert_eq!(exposed.url(), "http://127.0.0.1:8080");
        assert_eq!(Exposed { local_address: "::1".parse().unwrap(), ..exposed }.url(), "http://[::1]:8080");
    }

    #[test]
    fn arguments_are_parsed() {
        let ports = |local, service: Option<&str>| Ok(Ports { local, service: service.map(str::to_owned) });
        assert_eq!("8080".parse(), ports(8080, None));
        assert_eq!("8080:http".parse(), ports(8080, Some("http")));
        assert_eq!(":80".parse(), ports(0, Some("80")));
        for text in ["", "http", "70000", "80:", "-1"] {
            assert!(text.parse::<Ports>().is_err(), "{text}");
        }
        for text in ["service/web", "svc/web", "web"] {
            assert_eq!(parse_service(text).unwrap(), "web");
        }
        assert_eq!("host/db".parse(), Ok(Target::Host("db".to_owned())));
        assert_eq!("host".parse(), Ok(Target::Service("host".to_owned())));
        assert!("host/".parse::<Target>().is_err());
        assert!(parse_service("pod/web").is_err() && parse_service("service/").is_err());
    }

    #[test]
    fn a_service_port_is_selected_or_the_choices_are_listed() {
        let select = |ip: &str, ports: &Value, wanted: &str| {
            let found = select(&json!({"spec": {"clusterIP": ip, "ports": ports}}), &wanted.parse().unwrap());
            found.map(|(address, https)| (address.port(), https))
        };
        let one = json!([{"port": 53, "protocol": "UDP"}, {"port": 80, "protocol": "TCP"}]);
        let two = json!([{"port": 80, "name": "http"}, {"port": 8443, "name": "https"}]);
        assert_eq!(select("10.96.0.7", &one, "8080"), Ok((80, false)));
        assert_eq!(select("fd00:1ab:2::7", &one, "8080"), Ok((80, false)));
        assert_eq!(select("10.96.0.7", &two, "8443"), Ok((8443, true)));
        assert_eq!(select("10.96.0.7", &two, "1:http"), Ok((80, false)));
        assert_eq!(select("10.96.0.7", &two, ":8443"), Ok((8443, true)));
        assert!(select("10.96.0.7", &two, "8080").unwrap_err().contains("(80, 8443)"));
        assert!(select("10.96.0.7", &one, ":53").unwrap_err().contains("(80)"));
        assert!(select("10.96.0.7", &json!([]), "0").unwrap_err().contains("no TCP port"));
        assert!(select("None", &one, "0").unwrap_err().contains("no cluster IP"));
    }
}
