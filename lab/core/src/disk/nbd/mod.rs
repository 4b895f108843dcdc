//! Network disks for VMs: the host exports each attached image with `qemu-nbd`, and the VM connects to it.
//!
//! Ending the server is the fence, and needs nothing from the VM. Each attachment has its own random export name, so a
//! VM that was paused meanwhile cannot reach a later server on the same port.

pub(crate) mod device;
pub(crate) mod server;

use std::{collections::BTreeMap, net::SocketAddr};

use serde::{Deserialize, Serialize};

const ADDRESS: &str = "address";
const NAME: &str = "export";

/// Where a VM finds an attached disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Export {
    address: SocketAddr,
    name: String,
}

impl Export {
    /// The VolumeAttachment's `attachmentMetadata`, which the plugin receives as the publish context.
    pub(crate) fn to_context(&self) -> BTreeMap<String, String> {
        BTreeMap::from([(ADDRESS.to_owned(), self.address.to_string()), (NAME.to_owned(), self.name.clone())])
    }

    /// `None` for a disk that is not attached over NBD.
    pub(crate) fn from_context<'a>(get: impl Fn(&str) -> Option<&'a String>) -> Option<Self> {
        Some(Self { address: get(ADDRESS)?.parse().ok()?, name: get(NAME)?.clone() })
    }
}
