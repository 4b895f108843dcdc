//! Two tun devices, and a thread that carries packets between them as a VPN program does.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;

use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};

use crate::support::Netns;

/// The devices vanish soon after it is dropped.
pub struct Tunnel {
    _alive: Arc<()>,
}

impl Tunnel {
    /// Each end is a namespace, and the name of its device.
    pub fn new(a: (&Netns, &str), b: (&Netns, &str)) -> Self {
        let ends = [a, b].map(|(netns, name)| {
            let name = name.to_owned();
            netns.run(move || open(&name))
        });
        let alive = Arc::new(());
        let watched = Arc::downgrade(&alive);
        std::thread::spawn(move || {
            while watched.strong_count() > 0 {
                carry(&ends);
            }
        });
        Self { _alive: alive }
    }
}

fn carry(ends: &[File; 2]) {
    let mut waiting = ends.each_ref().map(|end| PollFd::new(end.as_fd(), PollFlags::POLLIN));
    let _ = poll(&mut waiting, 200_u8);
    let mut packet = [0; 2048];
    for (index, end) in waiting.iter().enumerate() {
        if end.revents().is_some_and(|events| events.contains(PollFlags::POLLIN))
            && let Ok(length) = (&ends[index]).read(&mut packet)
        {
            // It fails while the other device is down.
            let _ = (&ends[1 - index]).write_all(&packet[..length]);
        }
    }
}

fn open(name: &str) -> File {
    let file = File::options().read(true).write(true).open("/dev/net/tun").unwrap();
    // struct ifreq: the name, and then the flags.
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = u16::try_from(libc::IFF_TUN | libc::IFF_NO_PI).unwrap();
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the call reads and writes one `ifreq`, which is the size of `request`.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    file
}
