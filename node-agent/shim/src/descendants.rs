//! The processes that an exec starts: killing them with it, or letting them run on after it.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::Errno;
use trellis_sandbox::{cgroup::Cgroup, process};

/// Rescans for children that were forked during a kill.
const KILL_ROUNDS: usize = 8;
/// How long the agent has the output to itself after the command has exited.
const HANDOVER: Duration = Duration::from_secs(2);

/// Kills `leader`, its session and all their descendants within the container's cgroup.
pub(crate) fn kill_tree(group: &Cgroup, leader: i32) {
    let mut tree = BTreeSet::from([leader]);
    for _ in 0..KILL_ROUNDS {
        let known = tree.len();
        let all: Vec<_> =
            group.processes().into_iter().filter_map(|pid| Some((pid, parent_and_session(pid)?))).collect();
        loop {
            let before = tree.len();
            for (pid, (parent, session)) in &all {
                if tree.contains(parent) || tree.contains(session) {
                    tree.insert(*pid);
                }
            }
            if tree.len() == before {
                break;
            }
        }
        // The leader first, so that a script does not go on to its next command.
        for pid in std::iter::once(&leader).chain(&tree) {
            let _ = process::kill(*pid, rustix::process::Signal::KILL.as_raw());
        }
        if tree.len() == known {
            return;
        }
    }
}

fn parent_and_session(pid: i32) -> Option<(i32, i32)> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    // After the command name, which may hold any bytes: state, parent, process group, session.
    let after_name = stat.rsplit(|b| *b == b')').next()?;
    let mut fields = std::str::from_utf8(after_name).ok()?.split_whitespace();
    Some((fields.nth(1)?.parse().ok()?, fields.nth(1)?.parse().ok()?))
}

/// A second read end of a hook's or probe's output pipe. It keeps a background job from dying of SIGPIPE when the
/// agent stops reading or restarts.
pub(crate) struct OutputDrain {
    pub fd: OwnedFd,
    pub exec_id: u64,
    /// When the shim starts to discard the output; `None` while the command runs.
    pub from: Option<Instant>,
}

impl OutputDrain {
    /// `None` unless stdout and stderr are the same pipe, which is how the agent runs hooks and probes.
    pub fn open(exec_id: u64, [_, stdout, stderr]: &[OwnedFd; 3]) -> Option<Self> {
        let (out, err) = (rustix::fs::fstat(stdout).ok()?, rustix::fs::fstat(stderr).ok()?);
        if FileType::from_raw_mode(out.st_mode) != FileType::Fifo
            || (out.st_dev, out.st_ino) != (err.st_dev, err.st_ino)
        {
            return None;
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let fd = rustix::fs::open(format!("/proc/self/fd/{}", stdout.as_raw_fd()), flags, Mode::empty()).ok()?;
        Some(Self { fd, exec_id, from: None })
    }

    pub(crate) fn command_exited(&mut self) {
        self.from = Some(Instant::now() + HANDOVER);
    }

    pub(crate) fn is_active(&self, now: Instant) -> bool {
        self.from.is_some_and(|from| from <= now)
    }

    /// Discards one read; `false` at the end of the output.
    pub(crate) fn discard(&self, buffer: &mut [u8]) -> bool {
        matches!(rustix::io::read(&self.fd, buffer), Ok(1..) | Err(Errno::AGAIN | Errno::INTR))
    }
}
