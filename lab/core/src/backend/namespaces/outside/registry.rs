//! `trellis-lab registry`: an image registry that the host pushes to and the nodes pull from under the same name.
//!
//! Debian's docker-registry listens on the host's 127.0.0.1 and stores its images in the lab's directory. The
//! [relay] sends the agents' requests for `localhost:PORT` there, so nodes need no configuration. Pods reach it
//! through a Service, whose endpoints [`forward`] provides.

pub mod forward;

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
    time::Duration,
};

use serde_json::json;
use trellis_model::Resource;

use super::{Helper, find_program, relay};
use crate::{
    Error, Result,
    backend::{
        Namespaces,
        to_host::{ServicePort, service_objects},
    },
    base::{http, layout::Outbound},
    client::Api,
};

const NAME: &str = "registry";
const PROGRAM: &str = "docker-registry";
/// Tried first. macOS, where a lab's VM may forward its ports, uses 5000 itself.
const DEFAULT_PORT: u16 = 5001;
/// Where tools such as Tilt look for a cluster's registry.
const HOSTING_NAMESPACE: &str = "kube-public";
const HOSTING_NAME: &str = "local-registry-hosting";
const SERVICE: &str = "lab-registry";
pub(super) const SERVICE_HOST: &str = "lab-registry.kube-public.svc.cluster.local";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The registry's port, if the lab has one, running or not.
#[must_use]
pub fn port(lab: &Namespaces) -> Option<u16> {
    fs::read_to_string(Helper::new(lab, NAME).file("port")).ok()?.trim().parse().ok()
}

/// While it does not run, another program may have its port.
pub(super) fn is_running(lab: &Namespaces) -> bool {
    Helper::new(lab, NAME).process().is_some()
}

/// Starts the registry unless it runs, and returns its `HOST:PORT`. Port 0 means any free one.
pub fn start(lab: &Namespaces, wanted: Option<u16>) -> Result<String> {
    let _lock = lab.layout().lock()?;
    lab.underlay()?;
    let helper = Helper::new(lab, NAME);
    let port = match port(lab).filter(|_| is_running(lab)) {
        Some(port) if wanted.is_none_or(|wanted| [0, port].contains(&wanted)) => port,
        Some(port) => {
            let how = "stop it with `trellis-lab registry --stop` to change the port";
            return Err(Error::lacking(format!("the lab's registry already runs on port {port}"), how));
        }
        None => {
            let port = match wanted.or(port(lab)) {
                Some(port) => free_port(port)?,
                None => free_port(DEFAULT_PORT).or_else(|_| free_port(0))?,
            };
            run(&helper, port)?;
            write(helper.file("port"), format!("{port}\n"))?;
            port
        }
    };
    if !relay::is_running(lab) {
        relay::start(lab)?;
    }
    forward::start(lab, port)?;
    publish(lab)?;
    Ok(host(port))
}

/// Starts the lab's registry again, if it has one, on the port that its images' names contain. A failure is only
/// reported, because the lab is useful without it.
pub(super) fn resume(lab: &Namespaces) {
    let Some(port) = port(lab) else { return };
    let running =
        if is_running(lab) { Ok(()) } else { free_port(port).and_then(|port| run(&Helper::new(lab, NAME), port)) };
    if let Err(error) = running.and_then(|()| forward::start(lab, port)) {
        eprintln!("Warning: the lab's registry did not start: {error}");
    }
}

/// Stops the registry and keeps its images. Fails if the lab has none.
pub fn stop(lab: &Namespaces) -> Result<()> {
    let _lock = lab.layout().lock()?;
    if port(lab).is_none() {
        let what = format!("lab {} has no registry", lab.topology.name);
        return Err(Error::lacking(what, "there is nothing to stop"));
    }
    // First, so that the command can be repeated if the API does not answer.
    if lab.layout().contexts().exists() {
        let api = Api::open(&lab.layout().contexts())?;
        for (kind, name) in
            [(Resource::ConfigMap, HOSTING_NAME), (Resource::Service, SERVICE), (Resource::EndpointSlice, SERVICE)]
        {
            api.remove(kind, HOSTING_NAMESPACE, name, None)?;
        }
    }
    forward::stop(lab)?;
    let helper = Helper::new(lab, NAME);
    helper.stop()?;
    if lab.outbound() == Outbound::Offline {
        relay::stop(lab)?;
    }
    let record = helper.file("port");
    fs::remove_file(&record).map_err(Error::io(record.display().to_string()))
}

/// Announces the registry in the cluster. Does nothing in a lab without a registry or without a cluster.
pub fn publish(lab: &Namespaces) -> Result<()> {
    let Some(port) = port(lab).filter(|_| lab.layout().contexts().exists()) else { return Ok(()) };
    let api = Api::open(&lab.layout().contexts())?;
    let ports = [ServicePort { name: "http".to_owned(), port, node_port: port }];
    for object in service_objects(lab, HOSTING_NAMESPACE, SERVICE, &ports)? {
        api.apply(&object)?;
    }
    let hosting = format!("host: \"{}\"\nhostFromClusterNetwork: \"{SERVICE_HOST}:{port}\"\n", host(port));
    api.apply(&json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"namespace": HOSTING_NAMESPACE, "name": HOSTING_NAME},
        "data": {"localRegistryHosting.v1": hosting},
    }))
}

fn host(port: u16) -> String {
    format!("localhost:{port}")
}

fn free_port(wanted: u16) -> Result<u16> {
    let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, wanted)).and_then(|listener| listener.local_addr());
    let how = "choose another port with `trellis-lab registry --port`";
    let taken = |error| Error::lacking(format!("cannot listen on 127.0.0.1:{wanted} ({error})"), how);
    bound.map(|address| address.port()).map_err(taken)
}

fn run(helper: &Helper<'_>, port: u16) -> Result<()> {
    let program = find_program(PROGRAM, "the lab's registry")?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let absolute = |path| std::path::absolute(path).map_err(Error::io("find the lab directory"));
    let config = json!({
        "version": "0.1",
        "log": {"level": "warn", "accesslog": {"disabled": true}},
        "storage": {"filesystem": {"rootdirectory": absolute(helper.file("data"))?}, "delete": {"enabled": true}},
        "http": {"addr": address.to_string()},
    });
    // JSON is YAML.
    let file = absolute(helper.file("yaml"))?;
    write(file.clone(), format!("{config:#}\n"))?;
    let mut command = helper.command(&program.to_string_lossy())?;
    // REGISTRY_* variables would override the file, including the address.
    command.arg("serve").arg(file).env_clear();
    helper.start(command, || http::get(address, "/v2/", PROBE_TIMEOUT).is_ok())
}

fn write(path: PathBuf, text: String) -> Result<()> {
    fs::write(&path, text).map_err(Error::io(path.display().to_string()))
}
