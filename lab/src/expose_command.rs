//! The command line of `expose`, in both directions.

use std::net::Ipv4Addr;

use crate::{
    args::Expose,
    shared::{DEFAULT_NAME, open},
};
use trellis_lab_core::{
    Error, Result,
    backend::{
        Lifecycle, Namespaces,
        expose::{self, Ports, Target, host_ports},
    },
};

pub fn run(lab: &dyn Lifecycle, options: &Expose) -> Result<()> {
    let ports = options.port.clone().unwrap_or_default();
    match &options.service {
        Some(Target::Service(service)) => expose_service(lab, service, &ports, options),
        Some(Target::Host(service)) => expose_host(lab, service, &ports, options),
        None => {
            expose::list(lab)?.iter().for_each(|exposed| println!("{exposed}"));
            host_ports::list(lab)?.iter().for_each(|port| println!("{port}"));
            Ok(())
        }
    }
}

/// Users of kubectl type `-n` for the Service's namespace.
pub(crate) fn open_lab(name: Option<&str>) -> Result<Namespaces> {
    match (open(name.unwrap_or(DEFAULT_NAME)), name) {
        (Err(Error::NoLab { path, .. }), Some(name)) => Err(Error::Lacking {
            what: format!("lab {name:?} not found in {}", path.display()),
            how: "-n and TRELLIS_LAB name a lab; use --namespace for the Service's namespace".to_owned(),
        }),
        (opened, _) => opened,
    }
}

fn not_exposed(target: &str, ports: &Ports, options: &Expose) -> Error {
    let port = if ports.local == 0 { String::new() } else { format!("port {} of ", ports.local) };
    let what = format!("{port}{target} in namespace {} is not exposed", options.namespace);
    Error::lacking(what, "`trellis-lab expose` lists what is")
}

fn expose_service(lab: &dyn Lifecycle, service: &str, ports: &Ports, options: &Expose) -> Result<()> {
    if options.stop {
        let stopped = expose::stop(lab, &options.namespace, service, ports.local)?;
        if stopped.is_empty() {
            return Err(not_exposed(&format!("service/{service}"), ports, options));
        }
        stopped.iter().for_each(|exposed| println!("stopped {exposed}"));
        return Ok(());
    }
    println!("{}", expose::start_on(lab, &options.namespace, service, options.address, ports)?.url());
    if !options.address.is_loopback() {
        eprintln!("Warning: anyone who can reach this machine can connect to service/{service}");
    }
    Ok(())
}

fn expose_host(lab: &dyn Lifecycle, service: &str, ports: &Ports, options: &Expose) -> Result<()> {
    if options.address != Ipv4Addr::LOCALHOST {
        let how = "Pods reach only the loopback interface this way; for other addresses, use `up --egress`";
        return Err(Error::lacking(format!("--address does not apply to host/{service}"), how));
    }
    if options.stop {
        let stopped = host_ports::stop(lab, &options.namespace, service, ports.local)?;
        if stopped.is_empty() {
            return Err(not_exposed(&format!("host/{service}"), ports, options));
        }
        stopped.iter().for_each(|port| println!("stopped {port}"));
        return Ok(());
    }
    println!("{}", host_ports::start(lab, &options.namespace, service, ports)?.address());
    Ok(())
}
