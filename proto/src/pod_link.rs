//! The names and hardware addresses of a Pod's veth pair. netd creates it, and the agent describes it to CNI plugins.

use std::net::Ipv4Addr;

use sha2::{Digest, Sha256};

/// The Pod's interface.
pub const POD_INTERFACE: &str = "eth0";
/// The name of the Pod's interface while the agent hides it from Multus. netd does not repair it meanwhile.
pub const HIDDEN_POD_INTERFACE: &str = "trellis-hidden";
/// Hardware address of every host side: they never meet on one link.
pub const HOST_MAC: [u8; 6] = [0xee; 6];
/// How the name of every host side begins.
pub const HOST_PREFIX: &str = "trl";
/// The digits that follow the prefix.
const HOST_DIGITS: usize = 12;

/// Name of the host side: 15 characters are the kernel's limit.
pub fn host_interface(pod_uid: &str) -> String {
    let hash = Sha256::digest(pod_uid.as_bytes());
    let digits: String = hash.iter().take(HOST_DIGITS / 2).map(|byte| format!("{byte:02x}")).collect();
    format!("{HOST_PREFIX}{digits}")
}

/// Whether [`host_interface`] could have returned the name. The prefix alone is not enough.
pub fn is_host_interface(name: &str) -> bool {
    name.strip_prefix(HOST_PREFIX).is_some_and(|digits| {
        digits.len() == HOST_DIGITS && digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    })
}

/// Hardware address of a Pod: locally administered, made from its address.
pub fn pod_mac(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x0a, 0x58, a, b, c, d]
}
