//! The private network that the host shares with its VMs.

use std::{
    ffi::OsString,
    net::{Ipv4Addr, SocketAddr, TcpListener},
};

use ipnetwork::Ipv4Network;
use nix::sys::socket::{setsockopt, sockopt::BindToDevice};

use crate::{Error, Result};

/// The nodes' subnet. The provider gives the host an address in it while VMs exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SharedNetwork(pub(crate) Ipv4Network);

impl SharedNetwork {
    /// The host's interface and address.
    fn find(self) -> Result<(OsString, Ipv4Addr)> {
        let interfaces = nix::ifaddrs::getifaddrs().map_err(Error::errno("list this machine's addresses"))?;
        for interface in interfaces {
            let address = interface.address.and_then(|address| Some(address.as_sockaddr_in()?.ip()));
            if let Some(address) = address.filter(|address| self.0.contains(*address)) {
                return Ok((interface.interface_name.into(), address));
            }
        }
        Err(Error::lacking(format!("this machine has no address in the VMs' network {}", self.0), "run `vagrant up`"))
    }

    pub(crate) fn host_address(self) -> Result<Ipv4Addr> {
        Ok(self.find()?.1)
    }

    /// Listens for connections from this network only. Port 0 picks a free one.
    pub(crate) fn listen(self, port: u16) -> Result<TcpListener> {
        let (interface, address) = self.find()?;
        let address = SocketAddr::from((address, port));
        let listener = TcpListener::bind(address).map_err(Error::io(format!("listen on {address}")))?;
        // Linux accepts packets for any of its addresses on every interface.
        setsockopt(&listener, BindToDevice, &interface).map_err(Error::errno(format!("listen on {address}")))?;
        Ok(listener)
    }
}
