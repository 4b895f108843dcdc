//! Sends the messages of `netlink-bindings`, which has no socket, and reads the answers.

use std::{
    io,
    os::fd::{AsRawFd, OwnedFd},
};

use netlink_bindings::{
    builtin::Nlmsghdr,
    consts::{NLM_F_ACK, NLM_F_REQUEST},
    traits::{NetlinkRequest, Protocol},
};
use nix::sys::{
    socket::{
        AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, send, setsockopt, socket,
        sockopt,
    },
    time::TimeVal,
};

pub(super) const ACK: u16 = NLM_F_ACK as u16;
/// linux/netlink.h: NLMSG_ERROR; an acknowledgement is an error 0.
const ERROR: u16 = 2;
const DONE: u16 = 3;
const HEADER_BYTES: usize = Nlmsghdr::len();
/// The kernel answers at once.
const ANSWER_SECONDS: i64 = 5;
const DATAGRAM_BYTES: usize = 64 << 10;

/// Messages that are sent together.
#[derive(Debug, Default)]
pub(super) struct Batch {
    bytes: Vec<u8>,
    messages: u32,
    /// Where the latest message begins.
    last_offset: usize,
}

impl Batch {
    /// Adds `flags` to those of the request. Messages are numbered from 1 on.
    pub(super) fn push(&mut self, request: &impl NetlinkRequest, flags: u16) {
        let Protocol::Raw { request_type, .. } = request.protocol() else {
            unreachable!("the lab uses no generic netlink family");
        };
        self.push_raw(request_type, request.flags() | flags, request.payload());
    }

    /// For a type of message that the bindings lack.
    pub(super) fn push_raw(&mut self, kind: u16, flags: u16, payload: &[u8]) {
        self.messages += 1;
        self.last_offset = self.bytes.len();
        let len = u32::try_from(HEADER_BYTES + payload.len()).unwrap_or(u32::MAX);
        let header = Nlmsghdr { len, r#type: kind, flags: flags | NLM_F_REQUEST as u16, seq: self.messages, pid: 0 };
        self.bytes.extend_from_slice(header.as_slice());
        self.bytes.extend_from_slice(payload);
        netlink_bindings::utils::align(&mut self.bytes);
    }

    /// Sends all in the calling thread's network namespace and waits for the answer to message
    /// `last`, which must ask for one; the first refusal is the result. Returns the socket.
    pub(super) fn send(&self, protocol: SockProtocol, last: u32) -> io::Result<OwnedFd> {
        let fd = self.transmit(protocol)?;
        let mut buffer = vec![0; DATAGRAM_BYTES];
        loop {
            let length = recv(fd.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
            for (sequence, code) in answers(&buffer[..length]) {
                if code != 0 {
                    return Err(io::Error::from_raw_os_error(code));
                }
                if sequence == last {
                    return Ok(fd);
                }
            }
        }
    }

    /// Sends a dump request, and passes on the payload of each answer.
    pub(super) fn dump(&self, protocol: SockProtocol, mut each: impl FnMut(&[u8])) -> io::Result<()> {
        let fd = self.transmit(protocol)?;
        let mut buffer = vec![0; DATAGRAM_BYTES];
        loop {
            let length = recv(fd.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
            for (kind, message) in messages(&buffer[..length]) {
                match (kind, word(message, HEADER_BYTES).cast_signed()) {
                    (DONE | ERROR, 0) => return Ok(()),
                    (DONE | ERROR, code) => return Err(io::Error::from_raw_os_error(-code)),
                    _ => each(&message[HEADER_BYTES..]),
                }
            }
        }
    }

    fn transmit(&self, protocol: SockProtocol) -> io::Result<OwnedFd> {
        let fd = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        setsockopt(&fd, sockopt::ReceiveTimeout, &TimeVal::new(ANSWER_SECONDS, 0))?;
        if self.bytes.len() > DATAGRAM_BYTES {
            setsockopt(&fd, sockopt::SndBufForce, &self.bytes.len())?;
        }
        send(fd.as_raw_fd(), &self.bytes, MsgFlags::empty())?;
        Ok(fd)
    }

    /// Has the latest message ask for an answer, and returns its number.
    pub(super) fn acknowledge_last(&mut self) -> u32 {
        let bytes = &mut self.bytes[self.last_offset..][..HEADER_BYTES];
        let mut header = Nlmsghdr::new_from_zeroed(bytes);
        header.flags |= ACK;
        bytes.copy_from_slice(header.as_slice());
        self.messages
    }
}

/// Sequence number and errno of each acknowledgement or refusal in a datagram.
fn answers(bytes: &[u8]) -> Vec<(u32, i32)> {
    let errors = messages(bytes).into_iter().filter(|(kind, _)| *kind == ERROR);
    errors.map(|(_, message)| (word(message, 8), -word(message, HEADER_BYTES).cast_signed())).collect()
}

/// In the machine's byte order, or 0 beyond the end.
fn word(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..at + 4).and_then(|b| b.try_into().ok()).map_or(0, u32::from_ne_bytes)
}

/// The type of each message in a datagram, and the message with its header.
fn messages(mut bytes: &[u8]) -> Vec<(u16, &[u8])> {
    let mut found = Vec::new();
    while bytes.len() >= HEADER_BYTES {
        let length = (word(bytes, 0) as usize).clamp(HEADER_BYTES, bytes.len());
        let kind = u16::from_ne_bytes([bytes[4], bytes[5]]);
        found.push((kind, &bytes[..length]));
        bytes = &bytes[length.next_multiple_of(4).min(bytes.len())..];
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledgement_and_a_refusal_are_told_apart() {
        let mut batch = Batch::default();
        batch.push_raw(ERROR, 0, &0_i32.to_ne_bytes());
        batch.push_raw(ERROR, 0, &(-2_i32).to_ne_bytes());
        assert_eq!(answers(&batch.bytes), [(1, 0), (2, 2)]);
    }
}
