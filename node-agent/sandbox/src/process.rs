//! Forking, pidfds and what a child must put back to normal before it executes a program.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::SigSet;
use rustix::process::{Pid, PidfdFlags};

use crate::SandboxError;
use crate::error::check;

/// Forks; the child has no descriptors but 0, 1, 2 and `keep`, runs `child`, and exits with its
/// result. `child` must not use what owns other descriptors.
///
/// # Errors
/// When this process has more than one thread (another thread's locks would stay locked in the
/// child for ever), or the kernel has no process to give.
pub fn fork_child(keep: &[RawFd], child: impl FnOnce() -> i32) -> Result<i32, SandboxError> {
    let threads = fs::read_dir("/proc/self/task").map(Iterator::count);
    if !matches!(threads, Ok(1)) {
        return Err(SandboxError::new(
            "fork",
            "this process",
            io::Error::other(format!("it must have exactly one thread, and has {threads:?}")),
        ));
    }
    FORKED.store(true, Ordering::Relaxed);
    fork(keep, child)
}

/// As [`fork_child`], for a child of it that has entered a container's namespaces, where `/proc`
/// does not show it any more. Refused elsewhere; the child must have started no thread.
///
/// # Errors
/// See [`fork_child`].
pub fn fork_inside(keep: &[RawFd], child: impl FnOnce() -> i32) -> Result<i32, SandboxError> {
    if !FORKED.load(Ordering::Relaxed) {
        return Err(SandboxError::new("fork", "this process", io::Error::other("it was not started by fork_child")));
    }
    fork(keep, child)
}

/// Replaces the calling thread's session keyring by that of a container, which is created if it does not exist.
/// Containers would otherwise share the agent's keys. Returns the keyring's serial number.
///
/// # Errors
/// What the kernel says.
pub fn join_session_keyring(container: &str) -> io::Result<i64> {
    /// The default, plus the owner's search permission, which a later process needs to join by name.
    const PERMISSIONS: libc::c_ulong = 0x3f1b_0000;
    let name = CString::new(format!("_ses.{container}"))?;
    // SAFETY: `name` is NUL-terminated and outlives the call.
    let serial = unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, name.as_ptr()) };
    // SAFETY: the arguments are plain numbers.
    if serial < 0 || unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_SETPERM, serial, PERMISSIONS) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(serial)
}

/// This process, or the one it was forked from, had one thread when it first forked here.
static FORKED: AtomicBool = AtomicBool::new(false);

fn fork(keep: &[RawFd], child: impl FnOnce() -> i32) -> Result<i32, SandboxError> {
    // SAFETY: there is one thread (checked by the callers), so the child's copy of memory is
    // consistent and no lock is held by a thread that does not exist there.
    match unsafe { libc::fork() } {
        -1 => Err(SandboxError::new("fork", "this process", io::Error::last_os_error())),
        0 => {
            crate::fds::close_all_except(keep);
            let code = child();
            // SAFETY: ends the child without running destructors or buffers of the parent's.
            unsafe { libc::_exit(code) }
        }
        pid => Ok(pid),
    }
}

/// Undoes what a daemon has changed and an `execve` would pass on: blocked signals, and the
/// SIGPIPE that Rust's runtime ignores.
///
/// # Errors
/// What the kernel says.
pub fn reset_signals() -> io::Result<()> {
    const LAST_SIGNAL: libc::c_int = 64;
    // The kernel's `struct sigaction`, in which zero means the default action. The C library would refuse the two
    // signals that it reserves, although its `posix_spawn` leaves them ignored.
    let default = [0_u64; 4];
    for signal in (1..=LAST_SIGNAL).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal)) {
        let no_old = std::ptr::null_mut::<u64>();
        // SAFETY: `default` is as large as the kernel's struct, and names no handler that could run at a bad moment.
        check(unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, default.as_ptr(), no_old, size_of::<u64>()) })?;
    }
    SigSet::empty().thread_set_mask()?;
    Ok(())
}

/// Executes a program: gives back only an error.
#[must_use]
pub fn execute(program: &CString, argv: &[CString], env: &[CString]) -> io::Error {
    match nix::unistd::execve(program, argv, env) {
        Ok(never) => match never {},
        Err(errno) => errno.into(),
    }
}

/// A pidfd of a process.
///
/// # Errors
/// When there is no such process.
pub fn pidfd(pid: i32) -> Result<OwnedFd, SandboxError> {
    let error = |e: io::Error| SandboxError::new("open a pidfd of process", pid, e);
    let raw = Pid::from_raw(pid).ok_or_else(|| error(io::ErrorKind::InvalidInput.into()))?;
    rustix::process::pidfd_open(raw, PidfdFlags::empty()).map_err(|e| error(e.into()))
}

/// Sends a signal; a process that is gone already is fine.
///
/// # Errors
/// `EPERM`, or `EINVAL` for a number that is no signal.
pub fn kill(pid: i32, signal: i32) -> Result<(), SandboxError> {
    if pid <= 0 {
        return Err(SandboxError::new("signal process", pid, io::Error::from(io::ErrorKind::InvalidInput)));
    }
    // SAFETY: plain system call; the pid is positive, so neither a group nor everybody is meant.
    if unsafe { libc::kill(pid, signal) } == 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        e if e.raw_os_error() == Some(libc::ESRCH) => Ok(()),
        e => Err(SandboxError::new("signal process", pid, e)),
    }
}

/// A process' id as the PID namespace of the procfs at `proc` numbers it (through `fdinfo`).
///
/// # Errors
/// When the procfs does not show it.
pub fn pid_as_seen_by(proc: impl AsFd, pidfd: &OwnedFd) -> Result<i32, SandboxError> {
    let path = format!("self/fdinfo/{}", pidfd.as_raw_fd());
    let error = |e: io::Error| SandboxError::new("translate the process of pidfd", &path, e);
    let file = rustix::fs::openat(proc, &path, rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::CLOEXEC, 0u32.into())
        .map_err(|e| error(e.into()))?;
    let text = io::read_to_string(fs::File::from(file)).map_err(error)?;
    text.lines()
        .find_map(|l| l.strip_prefix("Pid:"))
        .and_then(|v| v.trim().parse().ok())
        .ok_or_else(|| error(io::Error::other("no Pid line")))
}

/// Makes this process the reaper of its orphaned descendants.
///
/// # Errors
/// What the kernel says.
pub fn set_child_subreaper() -> io::Result<()> {
    // SAFETY: PR_SET_CHILD_SUBREAPER takes a number.
    check(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1) }).map(drop)
}

/// Sets a resource limit of this process (`resource`: `libc::RLIMIT_…` as a number).
///
/// # Errors
/// `EPERM` when raising a hard limit without CAP_SYS_RESOURCE.
pub fn set_rlimit(resource: u32, soft: u64, hard: u64) -> io::Result<()> {
    let limit = libc::rlimit64 { rlim_cur: soft, rlim_max: hard };
    // SAFETY: `limit` lives across the call; a null old limit is allowed; pid 0 is this process.
    let done = unsafe { libc::prlimit64(0, resource as _, &raw const limit, std::ptr::null_mut()) };
    check(done).map(drop)
}

/// Makes all threads share two heaps. glibc's default is eight for each core, and each retains the free memory of its
/// busiest moment. Call it before the second thread starts.
pub fn limit_heap_arenas() {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt takes two numbers.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 2);
    }
}

/// Keeps up to 16 MiB of freed memory in each heap. By default, glibc returns a stream's large buffers to the kernel, and
/// the next ones cost a fault for each page. For a command that ends with its stream.
pub fn retain_freed_buffers() {
    set_heap_thresholds(4 << 20, 16 << 20);
}

/// [`retain_freed_buffers`] for a daemon, until the last of these is dropped.
#[derive(Debug)]
pub struct RetainedBuffers(());

static RETAINING_STREAMS: std::sync::Mutex<usize> = std::sync::Mutex::new(0);

impl RetainedBuffers {
    /// Keep it for as long as the stream runs.
    #[must_use]
    pub fn begin() -> Self {
        let mut streams = RETAINING_STREAMS.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        *streams += 1;
        retain_freed_buffers();
        Self(())
    }
}

impl Drop for RetainedBuffers {
    fn drop(&mut self) {
        let mut streams = RETAINING_STREAMS.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        *streams -= 1;
        if *streams == 0 {
            // glibc no longer adapts them once they were set. It would have reached about these.
            set_heap_thresholds(1 << 20, 2 << 20);
        }
    }
}

#[cfg_attr(not(target_env = "gnu"), allow(unused_variables))]
fn set_heap_thresholds(mmap_bytes: libc::c_int, trim_bytes: libc::c_int) {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt takes two numbers.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, mmap_bytes);
        libc::mallopt(libc::M_TRIM_THRESHOLD, trim_bytes);
    }
}

/// Gives memory that the allocator keeps for later back to the kernel.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim takes a number and touches only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_container_has_its_own_session_keyring() -> io::Result<()> {
        let [a, b] = ["a", "b"].map(|name| format!("test-{}-{name}", std::process::id()));
        let Ok(first) = join_session_keyring(&a) else {
            eprintln!("SKIPPED: each_container_has_its_own_session_keyring: no keyrings");
            return Ok(());
        };
        // A keyring belongs to a thread, and lasts while one has joined it.
        let later = std::thread::spawn(move || [b, a].map(|name| join_session_keyring(&name).ok())).join();
        assert!(matches!(later, Ok([Some(other), Some(same)]) if other != first && same == first));
        Ok(())
    }
}
