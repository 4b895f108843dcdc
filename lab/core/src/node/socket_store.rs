//! As much of systemd's descriptor store as netd uses: its two DNS sockets stay open while it restarts.

use std::{
    io::{self, IoSliceMut},
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::net::UnixDatagram},
    process::Command,
};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

const PATH: &str = "/run/netd-notify.sock";
/// Safe code can pass a child only its standard descriptors, and cannot know its process ID in advance.
const PASS_SOCKETS: &str = r#"export LISTEN_FDS=2 LISTEN_PID=$$; exec "$@" 3<&0 4<&1 </dev/null >&2"#;

pub(super) struct SocketStore {
    notifications: UnixDatagram,
    sockets: Vec<OwnedFd>,
}

impl SocketStore {
    pub(super) fn bind() -> io::Result<Self> {
        let _ = std::fs::remove_file(PATH);
        Ok(Self { notifications: UnixDatagram::bind(PATH)?, sockets: Vec::new() })
    }

    /// There is no hurry: a socket also stays open while its message waits.
    pub(super) fn receive(&mut self) {
        let (mut text, mut space) = ([0; 64], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))]);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        let mut control = RecvAncillaryBuffer::new(&mut space);
        while recvmsg(&self.notifications, &mut [IoSliceMut::new(&mut text)], &mut control, flags).is_ok() {
            if let Some(RecvAncillaryMessage::ScmRights(sockets)) = control.drain().next() {
                self.sockets = sockets.collect();
            } else if text.starts_with(b"FDSTOREREMOVE=1") {
                self.sockets.clear();
            }
        }
    }

    /// What starts netd, if there are sockets to pass.
    pub(super) fn wrapper(&self, program: &str) -> Option<Command> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", PASS_SOCKETS, "sh", program]);
        (self.sockets.len() == 2).then_some(shell)
    }

    pub(super) fn attach(&self, command: &mut Command) -> io::Result<()> {
        if let [first, second] = &self.sockets[..] {
            command.stdin(first.try_clone()?).stdout(second.try_clone()?);
        }
        command.env("NOTIFY_SOCKET", PATH);
        Ok(())
    }
}
