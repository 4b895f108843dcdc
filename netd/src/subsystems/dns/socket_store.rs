//! Keeps the server's sockets in the service manager's descriptor store (`sd_notify(3)`), so that queries wait in the
//! kernel while netd restarts.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddrV4;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;

use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SocketType, recvmsg, sockopt};
use tokio::net::{TcpListener, UdpSocket};

use super::server::Sockets;

/// Where `sd_listen_fds(3)` puts two descriptors.
const INHERITED: [RawFd; 2] = [3, 4];

fn send(socket: &UnixDatagram, text: &str, descriptors: [RawFd; 2], to: Option<&UnixAddr>) -> io::Result<()> {
    let rights = [ControlMessage::ScmRights(&descriptors)];
    Ok(sendmsg(socket.as_raw_fd(), &[IoSlice::new(text.as_bytes())], &rights, MsgFlags::empty(), to).map(drop)?)
}

/// The previous netd's sockets. Call it only once.
pub(super) fn inherit() -> io::Result<Vec<OwnedFd>> {
    let number = |name| std::env::var(name).ok()?.parse::<u32>().ok();
    if number("LISTEN_PID") != Some(std::process::id()) || number("LISTEN_FDS") != Some(2) {
        return Ok(Vec::new());
    }
    // Safe code cannot own a descriptor by its number, but it can send itself a copy.
    let (sender, receiver) = UnixDatagram::pair()?;
    send(&sender, " ", INHERITED, None)?;
    INHERITED.into_iter().try_for_each(nix::unistd::close)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(&receiver, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(descriptors)) => Ok(descriptors.collect()),
        _ => Ok(Vec::new()),
    }
}

/// `None` unless these are the two sockets for `address`.
pub(super) fn adopt(mut inherited: Vec<OwnedFd>, address: SocketAddrV4) -> Option<Sockets> {
    inherited.sort_by_key(|socket| sockopt::socket_type(socket) == Ok(SocketType::STREAM));
    // systemd makes them blocking.
    inherited.iter().try_for_each(|socket| rustix::io::ioctl_fionbio(socket, true)).ok()?;
    let [udp, tcp] = <[OwnedFd; 2]>::try_from(inherited).ok()?;
    let sockets = Sockets { udp: UdpSocket::from_std(udp.into()).ok()?, tcp: TcpListener::from_std(tcp.into()).ok()? };
    (sockets.udp.local_addr().ok()? == address.into()).then_some(sockets)
}

/// Storing the same sockets again changes nothing.
pub(super) fn store(sockets: [RawFd; 2]) -> io::Result<()> {
    let Ok(path) = std::env::var("NOTIFY_SOCKET") else { return Ok(()) };
    let manager = match path.strip_prefix('@') {
        Some(name) => UnixAddr::new_abstract(name.as_bytes())?,
        None => UnixAddr::new(path.as_str())?,
    };
    send(&UnixDatagram::unbound()?, "FDSTORE=1\nFDNAME=dns\nFDPOLL=0", sockets, Some(&manager))
}

pub(super) fn clear() {
    trellis_proto::service::notify("FDSTOREREMOVE=1\nFDNAME=dns");
}
