//! Runs the programs that generate manifests: kustomize and helm.

use std::io::{self, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::source::MAX_FILE_BYTES;

/// Programs that can build a kustomization, in order of preference, with their subcommand.
const KUSTOMIZERS: [(&str, &str); 2] = [("kustomize", "build"), ("kubectl", "kustomize")];
const MAX_STDERR_BYTES: u64 = 64 << 10;
const MAX_MESSAGE_CHARS: usize = 1000;
const MEMORY_POLL_PERIOD: Duration = Duration::from_millis(10);
const EXIT_POLL_PERIOD: Duration = Duration::from_millis(1);

/// What one run may use.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs)]
pub struct Limits {
    pub memory_bytes: u64,
    pub time: Duration,
}

/// What a successful run has printed.
#[derive(Debug)]
pub struct Printed {
    /// Standard output.
    pub text: String,
    /// Standard error, with control characters escaped.
    pub warnings: String,
}

/// Why a run has no result. The message continues a sentence that begins with the program's name.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum RunError {
    #[error("cannot be run: {0}")]
    Io(#[from] io::Error),
    #[error("failed: {0}")]
    Failed(String),
    #[error("printed more than the limit of {} MiB", MAX_FILE_BYTES >> 20)]
    Output,
    #[error("needs more than the limit of {0} MiB of memory")]
    Memory(u64),
    #[error("took longer than the limit of {0} s")]
    Time(u64),
}

/// Whether the program is on `PATH`.
pub fn is_installed(program: &str) -> bool {
    // On Windows, `Command` runs no script that `PATHEXT` would find.
    which::which(format!("{program}{}", std::env::consts::EXE_SUFFIX)).is_ok()
}

/// The command that builds the kustomization in `dir`, if kustomize or kubectl is installed.
pub fn kustomize(dir: &Path) -> Option<Command> {
    let (program, subcommand) = KUSTOMIZERS.into_iter().find(|(program, _)| is_installed(program))?;
    let mut command = Command::new(program);
    // The "./" keeps a name from being read as a flag or a URL.
    command.arg(subcommand).arg(Path::new(".").join(dir));
    Some(command)
}

/// Runs a command to its end, or kills it at a limit. The output is always limited.
pub fn run(mut command: Command, limits: Option<Limits>) -> Result<Printed, RunError> {
    if let Some(limits) = limits {
        // Go's garbage and thread stacks count towards the limit.
        command.env("GOMEMLIMIT", (limits.memory_bytes / 3 * 2).to_string()).env("GOMAXPROCS", "2");
    }
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let result = supervise(&mut child, limits);
    if child.kill().is_ok() {
        child.wait()?;
    }
    result
}

fn supervise(child: &mut Child, limits: Option<Limits>) -> Result<Printed, RunError> {
    #[cfg(target_os = "linux")]
    if let Some(limits) = limits {
        use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
        let bytes = Some(limits.memory_bytes.min(getrlimit(Resource::Data).current.unwrap_or(u64::MAX)));
        // This fails for a set-user-ID launcher, such as snap's. The other limits still hold.
        let _ = prlimit(Some(Pid::from_child(child)), Resource::Data, Rlimit { current: bytes, maximum: bytes });
    }
    let (started, time) = (Instant::now(), limits.map_or(Duration::MAX, |limits| limits.time));
    let remaining = || time.saturating_sub(started.elapsed());
    let timed_out = || RunError::Time(time.as_secs());
    let stdout = capture(child.stdout.take(), MAX_FILE_BYTES + 1);
    let stderr = capture(child.stderr.take(), MAX_STDERR_BYTES);
    let text = loop {
        match stdout.recv_timeout(MEMORY_POLL_PERIOD) {
            Ok(text) => break text?,
            Err(RecvTimeoutError::Timeout) if !remaining().is_zero() => {}
            Err(_) => return Err(timed_out()),
        }
        // Go maps its heap over a reservation, which lets one allocation of any size pass the kernel's limit.
        if let Some(limits) = limits
            && resident_bytes(child).is_some_and(|bytes| bytes > limits.memory_bytes)
        {
            return Err(RunError::Memory(limits.memory_bytes >> 20));
        }
    };
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(RunError::Output);
    }
    let stderr = stderr.recv_timeout(remaining()).map_err(|_| timed_out())??;
    let warnings = crate::output::escaped(&String::from_utf8_lossy(&stderr));
    let status = loop {
        match child.try_wait()? {
            Some(status) => break status,
            None if remaining().is_zero() => return Err(timed_out()),
            None => std::thread::sleep(EXIT_POLL_PERIOD),
        }
    };
    let lacks_memory = ["out of memory", "cannot allocate memory"].iter().any(|words| warnings.contains(words));
    match limits {
        _ if status.success() => Ok(Printed { text: String::from_utf8(text).map_err(io::Error::other)?, warnings }),
        Some(limits) if lacks_memory => Err(RunError::Memory(limits.memory_bytes >> 20)),
        _ if warnings.is_empty() => Err(RunError::Failed(status.to_string())),
        _ => Err(RunError::Failed(error_message(&warnings))),
    }
}

#[cfg(target_os = "linux")]
fn resident_bytes(child: &Child) -> Option<u64> {
    let status = procfs::process::Process::new(child.id().cast_signed()).ok()?.status().ok()?;
    Some(status.vmrss? << 10)
}

#[cfg(not(target_os = "linux"))]
fn resident_bytes(_: &Child) -> Option<u64> {
    None
}

/// Sends the first `limit` bytes of a pipe, and discards the rest.
fn capture(pipe: Option<impl Read + Send + 'static>, limit: u64) -> Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let Some(mut pipe) = pipe else { return };
        let mut bytes = Vec::new();
        let read = pipe.by_ref().take(limit).read_to_end(&mut bytes);
        let _ = sender.send(read.map(|_| bytes));
        let _ = io::copy(&mut pipe, &mut io::sink());
    });
    receiver
}

/// The error on one line, without the warnings before it.
fn error_message(stderr: &str) -> String {
    let error = ["Error: ", "error: "].iter().find_map(|start| stderr.split_once(start));
    let words: Vec<&str> = error.map_or(stderr, |(_, error)| error).split_whitespace().collect();
    words.join(" ").chars().take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn shell(script: &str, seconds: u64) -> Result<Printed, RunError> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        run(command, Some(Limits { memory_bytes: 64 << 20, time: Duration::from_secs(seconds) }))
    }

    #[test]
    fn a_run_has_limits() {
        assert_eq!(shell("until [ $(ulimit -d) = 65536 ]; do :; done; echo a", 60).unwrap().text, "a\n");
        assert!(matches!(shell("exec yes", 60), Err(RunError::Output)));
        assert!(matches!(shell("exec sleep 600 >&- 2>&-", 1), Err(RunError::Time(1))));
    }

    #[test]
    fn an_error_is_one_escaped_line() {
        let error = shell(r"printf 'Warning: old\nError: a\033[2J\n b\n' >&2; exit 1", 60).unwrap_err();
        assert_eq!(error.to_string(), "failed: a^[[2J b");
    }
}
