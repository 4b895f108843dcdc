//! Aborting TCP sockets of the node's own network namespace. Needs `CONFIG_INET_DIAG_DESTROY`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use nix::libc::{AF_INET, AF_INET6, ENOENT, ESTALE, IPPROTO_TCP};
use nix::sys::socket::SockProtocol;

use super::KernelError;
use super::family::Address;
use super::socket::{NetlinkSocket, frame};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// NLM_F_REQUEST with NLM_F_DUMP, and with NLM_F_ACK.
const DUMP: u16 = 0x301;
const ACKNOWLEDGED: u16 = 0x5;
/// ESTABLISHED, FIN_WAIT1, FIN_WAIT2 and CLOSE_WAIT, in which a program can wait for its peer.
const OPEN_STATES: u32 = (1 << 1) | (1 << 4) | (1 << 5) | (1 << 8);
/// `inet_diag_sockid` in an `inet_diag_msg`. Its cookie keeps a request from hitting a later socket.
const ID: Range<usize> = 4..52;

/// Aborts the connected TCP sockets with a `chosen` peer. Their programs get `ECONNABORTED`.
pub(crate) fn abort<A: Address>(chosen: impl Fn(A::Socket) -> bool) -> Result<(), KernelError> {
    let failed = |verb, source| KernelError::Refused { verb, object: "the node's TCP sockets".into(), source };
    let mut netlink = NetlinkSocket::open(SockProtocol::NetlinkSockDiag, 0)?;
    for family in [AF_INET, AF_INET6] {
        let header = [[family as u8, IPPROTO_TCP as u8, 0, 0], OPEN_STATES.to_ne_bytes()].concat();
        let request = |kind, flags, id: &[u8]| frame(kind, flags, &[&header[..], id].concat());
        let sockets = netlink.request(&mut request(SOCK_DIAG_BY_FAMILY, DUMP, &[0; ID.end - ID.start]), true);
        let sockets = sockets.map_err(|source| failed("list", source))?;
        let ids = sockets.iter().filter_map(|socket| socket.payload.get(ID));
        for id in ids.filter(|id| peer::<A>(family, id).is_some_and(&chosen)) {
            if let Err(error) = netlink.request(&mut request(SOCK_DESTROY, ACKNOWLEDGED, id), false)
                && !matches!(error.raw_os_error(), Some(ENOENT | ESTALE))
            {
                return Err(failed("abort", error));
            }
        }
    }
    Ok(())
}

fn peer<A: Address>(family: i32, id: &[u8]) -> Option<A::Socket> {
    let port = u16::from_be_bytes(*id.get(2..)?.first_chunk()?);
    let address = id.get(20..)?;
    let address = match family {
        AF_INET => IpAddr::V4(Ipv4Addr::from(*address.first_chunk::<4>()?)),
        _ => Ipv6Addr::from(*address.first_chunk::<16>()?).to_canonical(),
    };
    Some(A::from_ip(address)?.with_port(port))
}
