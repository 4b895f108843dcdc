//! Leads from the registry's port on each node to the registry on the host. These are the endpoints of its Service.

use std::net::{Ipv4Addr, SocketAddr};

use crate::{
    Result,
    backend::{
        Namespaces,
        helper::Helper,
        to_host::{self, Route},
    },
};

const NAME: &str = "registry-forward";

pub(super) fn start(lab: &Namespaces, port: u16) -> Result<()> {
    to_host::start(&Helper::new(lab, NAME), NAME, port)
}

pub(super) fn stop(lab: &Namespaces) -> Result<()> {
    Helper::new(lab, NAME).stop()
}

/// The body of the hidden `registry-forward` subcommand. Runs until it is killed.
pub fn main(lab: Namespaces, port: u16) -> Result<()> {
    let host = vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))];
    // While the registry does not run, another program of the host may have its port.
    to_host::run(lab, NAME, Route { node_port: port, host, is_open: super::is_running })
}
