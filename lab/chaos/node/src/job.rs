//! Runs programs on this machine for a fault: `trellis`, and the scenario's own commands.

use std::{
    io::{self, Read},
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use crate::{Error, Result, backend::Output, clock::Shared, node::enter::exit_code, printable};

/// Of each stream. The rest is read and discarded.
const MAX_OUTPUT_BYTES: usize = 64 << 10;
const POLL_PERIOD: Duration = Duration::from_millis(5);
/// A process that the command left in the background may keep its streams open.
const DRAIN_LIMIT: Duration = Duration::from_millis(200);

/// A running program. Dropping it kills its process group.
pub struct Job {
    what: String,
    child: Child,
    exited: bool,
    stdout: Capture,
    stderr: Capture,
}

impl Job {
    pub fn start(mut command: Command) -> Result<Self> {
        let program = Path::new(command.get_program()).file_name().unwrap_or_default();
        let words: Vec<_> =
            [program].into_iter().chain(command.get_args()).map(|word| word.to_string_lossy()).collect();
        let what = format!("`{}`", printable(&words.join(" ")));
        // Its own process group keeps Ctrl-C from it.
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut child = command.spawn().map_err(Error::io(format!("run {what}")))?;
        let (stdout, stderr) = (Capture::start(child.stdout.take()), Capture::start(child.stderr.take()));
        Ok(Self { what, child, exited: false, stdout, stderr })
    }

    /// The output, once the program has exited.
    pub fn poll(&mut self) -> Result<Option<Output>> {
        let status = self.child.try_wait().map_err(Error::io(format!("wait for {}", self.what)))?;
        let Some(status) = status else { return Ok(None) };
        self.exited = true;
        Ok(Some(Output { code: exit_code(status).into(), stdout: self.stdout.finish(), stderr: self.stderr.finish() }))
    }

    /// Fails if the program has failed.
    pub fn progress(&mut self) -> Result<Progress> {
        match self.poll()? {
            Some(output) => self.check(output).map(|_| Progress::Done),
            None => Ok(Progress::Waiting(format!("{} is still running: {}", self.what, self.last_line()))),
        }
    }

    /// Waits for the program, whatever its exit code.
    pub fn wait(&mut self, limit: Duration) -> Result<Output> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(output) = self.poll()? {
                return Ok(output);
            }
            if Instant::now() >= deadline {
                return Err(Error::deadline(&self.what, limit, self.last_line()));
            }
            thread::sleep(POLL_PERIOD);
        }
    }

    /// Returns the standard output of a program that succeeded.
    pub fn check(&self, output: Output) -> Result<String> {
        if output.code == 0 {
            return Ok(output.stdout);
        }
        Err(Error::command(&self.what, format!("exit code {}", output.code), format!(": {}", self.last_line())))
    }

    /// The latest line on stderr, or else on stdout.
    pub fn last_line(&self) -> String {
        let printed = [self.stderr.text(), self.stdout.text()];
        let last = printed.iter().find_map(|text| text.trim().lines().next_back());
        printable(&last.unwrap_or("no output").chars().take(300).collect::<String>())
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if !self.exited {
            // The child has not been reaped, so its process group cannot have been reused.
            let _ = killpg(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGKILL);
            let _ = self.child.wait();
        }
    }
}

/// Runs a program that must succeed within `limit`, and returns its standard output.
pub fn run(command: Command, limit: Duration) -> Result<String> {
    let mut job = Job::start(command)?;
    let output = job.wait(limit)?;
    job.check(output)
}

/// The beginning of a stream that another thread reads.
pub(crate) struct Capture {
    bytes: Shared<Vec<u8>>,
    /// Disconnects at the end of the stream.
    closed: Receiver<()>,
}

impl Capture {
    pub fn start(stream: Option<impl Read + Send + 'static>) -> Self {
        let (open, closed) = mpsc::sync_channel(0);
        let capture = Self { bytes: Shared::default(), closed };
        let bytes = capture.bytes.clone();
        thread::spawn(move || {
            let (Some(mut stream), _open) = (stream, open) else { return };
            let mut chunk = [0; 4096];
            while bytes.lock().len() < MAX_OUTPUT_BYTES
                && let Ok(length @ 1..) = stream.read(&mut chunk)
            {
                bytes.lock().extend_from_slice(&chunk[..length]);
            }
            let _ = io::copy(&mut stream, &mut io::sink());
        });
        capture
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes.lock()).into_owned()
    }

    pub fn finish(&self) -> String {
        let _ = self.closed.recv_timeout(DRAIN_LIMIT);
        self.text()
    }
}

pub enum Progress {
    Done,
    /// What the injection is waiting for.
    Waiting(String),
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn sh(script: &str, limit: Duration) -> Result<String> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        run(command, limit)
    }

    #[test]
    fn a_command_is_bounded_in_time_and_output_and_its_error_names_the_cause() {
        let long = Duration::from_secs(60);
        assert!(sh("head -c 1000000 /dev/zero", long).unwrap().len() < 2 * MAX_OUTPUT_BYTES);
        let failed = sh("echo no primary >&2; exit 3", long).unwrap_err().to_string();
        assert!(failed.ends_with("failed (exit code 3): no primary"), "{failed}");
        assert!(matches!(sh("sleep 60", Duration::from_millis(20)), Err(Error::Deadline { .. })));
    }
}
