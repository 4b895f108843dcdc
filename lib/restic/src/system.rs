//! What the operating system knows about processes. Only Linux has the files in `/proc`.

use std::path::Path;
use std::process::Child;
use std::time::Duration;

#[cfg(target_os = "linux")]
use procfs::process::Process;
#[cfg(unix)]
use rustix::process::{Pid, Signal};

/// The unit of the times in `/proc`.
#[cfg(target_os = "linux")]
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The work that a process and its descendants have done.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    /// Read and written, in files, pipes and sockets.
    pub bytes: u64,
    pub cpu_time: Duration,
}

impl Usage {
    /// `None` if the system does not tell.
    #[cfg(target_os = "linux")]
    pub fn of(pid: u32) -> Option<Self> {
        let process = Process::new(pid.cast_signed()).ok()?;
        let io = process.io().ok()?;
        let stat = process.stat().ok()?;
        let ticks = u32::try_from(stat.utime + stat.stime).ok()?;

        let mut usage = Self { bytes: io.rchar + io.wchar, cpu_time: CLOCK_TICK * ticks };
        for child in children(pid).into_iter().filter_map(Self::of) {
            usage.bytes += child.bytes;
            usage.cpu_time += child.cpu_time;
        }
        Some(usage)
    }

    #[cfg(not(target_os = "linux"))]
    pub fn of(_: u32) -> Option<Self> {
        None
    }
}

/// `restic` may be a script that starts the real program.
#[cfg(target_os = "linux")]
fn children(pid: u32) -> Vec<u32> {
    Process::new(pid.cast_signed()).and_then(|process| process.task_main_thread()?.children()).unwrap_or_default()
}

#[cfg(all(unix, not(target_os = "linux")))]
fn children(_: u32) -> Vec<u32> {
    Vec::new()
}

/// As Ctrl-C does. On Windows, only the console can do that.
pub(crate) fn interrupt(child: &Child) {
    #[cfg(unix)]
    let _ = rustix::process::kill_process(Pid::from_child(child), Signal::INT);
    #[cfg(windows)]
    let _ = child;
}

/// Also kills its children, which would keep its pipes open.
pub(crate) fn kill(child: &mut Child) {
    #[cfg(unix)]
    for pid in children(child.id()).into_iter().filter_map(to_pid) {
        let _ = rustix::process::kill_process(pid, Signal::KILL);
    }
    let _ = child.kill();
}

/// Whether a process of this machine and user no longer exists. False for every other process.
pub(crate) fn has_ended(hostname: &str, uid: u32, pid: u32) -> bool {
    cfg_select! {
        unix => {
            let is_here = rustix::system::uname().nodename().to_bytes() == hostname.as_bytes();
            let is_ours = is_here && rustix::process::getuid().as_raw() == uid;
            // Without permission, the ID now belongs to another user's process.
            is_ours && to_pid(pid).is_some_and(|pid| rustix::process::test_kill_process(pid).is_err())
        }
        windows => {
            let _ = (hostname, uid, pid);
            false
        }
    }
}

pub(crate) fn is_own_file(path: &Path) -> bool {
    cfg_select! {
        unix => rustix::fs::lstat(path).is_ok_and(|file| file.st_uid == rustix::process::getuid().as_raw()),
        windows => {
            let _ = path;
            false
        }
    }
}

#[cfg(unix)]
fn to_pid(pid: u32) -> Option<Pid> {
    Pid::from_raw(pid.try_into().ok()?)
}
