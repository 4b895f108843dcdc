//! Processes as the lab remembers them over invocations: a number and when it started, so that
//! a number given out again is never taken for the process that had it before.

use std::{fs, os::unix::process::ExitStatusExt, path::Path, process::ExitStatus, time::Duration};

use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{Error, Result, base::wait};

/// How long the kernel may take to end what was SIGKILLed, on a loaded machine.
const DEATH_LIMIT: Duration = Duration::from_secs(10);

/// One process of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// Its number in this machine's PID namespace.
    pub pid: i32,
    start_ticks: u64,
}

impl Process {
    /// The process that has this PID now; `None` if there is none, or all its threads have exited.
    #[must_use]
    pub fn of(pid: i32) -> Option<Self> {
        let stat = procfs::process::Process::new(pid).ok()?.stat().ok()?;
        (!has_exited(stat.state, stat.num_threads)).then_some(Self { pid, start_ticks: stat.starttime })
    }

    /// The one that started first. PIDs do not tell, because they wrap around.
    pub fn oldest(pids: impl IntoIterator<Item = i32>) -> Option<Self> {
        pids.into_iter().filter_map(Self::of).min_by_key(|process| process.start_ticks)
    }

    /// Reads what [`Process::store`] wrote; none when that process is gone.
    #[must_use]
    pub fn load(path: &Path) -> Option<Self> {
        let text = fs::read_to_string(path).ok()?;
        let (pid, ticks) = text.trim().split_once(' ')?;
        let stored = Self { pid: pid.parse().ok()?, start_ticks: ticks.parse().ok()? };
        stored.alive().then_some(stored)
    }

    /// Remembers the process in a file.
    pub fn store(&self, path: &Path) -> Result<()> {
        fs::write(path, format!("{} {}\n", self.pid, self.start_ticks)).map_err(Error::io(path.display().to_string()))
    }

    /// Is it still that process, and running?
    #[must_use]
    pub fn alive(&self) -> bool {
        Self::of(self.pid) == Some(*self)
    }

    /// SIGKILLs it and waits until it is gone: for the init of a PID namespace, until all of
    /// that namespace is gone.
    pub fn kill_and_wait(&self) -> Result<()> {
        if !self.alive() {
            return Ok(());
        }
        match kill(Pid::from_raw(self.pid), Signal::SIGKILL) {
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(e) => return Err(Error::errno(format!("kill process {}", self.pid))(e)),
        }
        wait::until_true(&format!("the end of process {}", self.pid), DEATH_LIMIT, || !self.alive())
    }
}

/// `state` is that of the main thread, which can be a zombie while others still hold the process's sockets and locks.
fn has_exited(state: char, threads: i64) -> bool {
    matches!(state, 'Z' | 'X') && threads <= 1
}

/// What a command on a node printed and how it ended.
#[derive(Clone, Debug)]
pub struct Output {
    /// Its exit code, 128 + signal when killed.
    pub code: i32,
    /// Its stdout.
    pub stdout: String,
    /// Its stderr.
    pub stderr: String,
}

impl Output {
    /// A process that a signal ended gets the code that a shell would report.
    pub(crate) fn of(output: &std::process::Output) -> Self {
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        Self { code: exit_code(output.status).into(), stdout, stderr }
    }
}

/// An error that shows what a failed command printed.
pub fn succeeded(what: &str, output: &Output) -> Result<()> {
    if output.code == 0 {
        return Ok(());
    }
    let printed = output.stdout.lines().chain(output.stderr.lines()).map(|l| format!("\n    {l}")).collect();
    Err(Error::Command { what: what.to_owned(), status: format!("exit code {}", output.code), output: printed })
}

/// The exit code a shell would give: 128 + signal when killed.
#[must_use]
pub fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    u8::try_from(code).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{
        env,
        os::unix::net::{UnixListener, UnixStream},
        process::{Command, Stdio},
        thread,
        time::Instant,
    };

    use super::*;

    #[test]
    fn a_number_given_out_again_is_another_process() {
        let me = Process::of(std::process::id().cast_signed()).unwrap();
        assert!(me.alive());
        assert!(!Process { start_ticks: me.start_ticks + 1, ..me }.alive());
    }

    #[test]
    fn a_process_has_exited_when_its_last_thread_has() {
        for (state, threads, exited) in [('S', 1, false), ('Z', 2, false), ('Z', 1, true), ('X', 0, true)] {
            assert_eq!(has_exited(state, threads), exited, "{state} with {threads} threads");
        }
    }

    #[test]
    fn a_killed_process_is_alive_until_its_sockets_are_closed() {
        const SOCKET: &str = "TRELLIS_TEST_CHILD_SOCKET";
        // The child is this same test, which then listens with several threads.
        if let Some(path) = env::var_os(SOCKET) {
            let _threads = [(); 8].map(|()| thread::spawn(|| thread::sleep(DEATH_LIMIT * 6)));
            let _listener = UnixListener::bind(path).unwrap();
            return thread::sleep(DEATH_LIMIT * 6);
        }
        let directory = tempfile::tempdir().unwrap();
        for round in 0..20 {
            let path = directory.path().join(round.to_string());
            let mut command = Command::new(env::current_exe().unwrap());
            command.arg("a_killed_process_is_alive_until_its_sockets_are_closed").env(SOCKET, &path);
            let mut child = command.stdout(Stdio::null()).spawn().unwrap();
            wait::until_true("the child's socket", DEATH_LIMIT * 3, || UnixStream::connect(&path).is_ok()).unwrap();
            let process = Process::of(child.id().cast_signed()).unwrap();

            child.kill().unwrap();
            // No sleep: the threads exit within a millisecond of each other.
            let deadline = Instant::now() + DEATH_LIMIT;
            while process.alive() {
                assert!(Instant::now() < deadline, "the child survived SIGKILL");
            }
            assert!(UnixStream::connect(&path).is_err(), "the socket is still open in round {round}");
            child.wait().unwrap();
        }
    }
}
