//! Ethernet frames of one type on one interface. Needs `CAP_NET_RAW`.

use std::io;
use std::num::NonZeroU32;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::libc::{PACKET_BROADCAST, PACKET_HOST};
use nix::sys::socket::{LinkAddr, MsgFlags, bind, recvfrom, send};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, socket_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub(crate) struct PacketSocket {
    fd: AsyncFd<OwnedFd>,
    interface: usize,
}

impl PacketSocket {
    #[allow(deprecated, reason = "the replacement is unsafe, and an OwnedFd cannot be closed behind AsyncFd's back")]
    pub(crate) fn open(interface: u32, ether_type: u16) -> io::Result<Self> {
        let interface = interface as usize;
        let protocol = NonZeroU32::new(ether_type.to_be().into()).map(Protocol::from_raw);
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let fd = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, protocol)?;
        // Safe code cannot build a `sockaddr_ll`. These have the protocol 0, which leaves the socket's own.
        let mut links = nix::ifaddrs::getifaddrs()?.filter_map(|entry| entry.address?.as_link_addr().copied());
        let link = links.find(|link| link.ifindex() == interface).ok_or(nix::errno::Errno::ENODEV)?;
        bind(fd.as_raw_fd(), &link)?;
        Ok(Self { fd: AsyncFd::with_interest(fd, Interest::READABLE)?, interface })
    }

    /// Never waits: a frame that does not fit into the queue is lost.
    pub(crate) fn send(&self, frame: &[u8]) -> io::Result<()> {
        Ok(send(self.fd.as_raw_fd(), frame, MsgFlags::empty()).map(drop)?)
    }

    /// The start of the next frame, whomever it was meant for. Cancel safe.
    pub(crate) async fn receive_any<'a>(&self, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
        let length = self.fd.async_io(Interest::READABLE, |fd| Ok(nix::unistd::read(fd, buffer)?)).await?;
        Ok(&buffer[..length])
    }

    /// The next frame. It is empty if it was meant for another host or VLAN. Cancel safe.
    pub(crate) async fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
        let read = |fd: &OwnedFd| Ok(recvfrom::<LinkAddr>(fd.as_raw_fd(), buffer)?);
        let (length, from) = self.fd.async_io(Interest::READABLE, read).await?;
        let is_ours = from.is_some_and(|from| {
            from.ifindex() == self.interface && matches!(from.pkttype(), PACKET_HOST | PACKET_BROADCAST)
        });
        Ok(&buffer[..if is_ours { length } else { 0 }])
    }
}
