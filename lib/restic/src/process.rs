//! One run of restic.

use std::io::{self, Read};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use crate::Error;

const MAX_ERROR_BYTES: u64 = 4096;
/// About 200,000 snapshots.
const MAX_OUTPUT_BYTES: u64 = 128 << 20;

/// Reading its output to the end fails unless restic has succeeded.
pub(crate) struct Process {
    pub child: Arc<Mutex<Child>>,
    pub stdin: Option<ChildStdin>,
    stdout: ChildStdout,
    stderr: Option<JoinHandle<io::Result<Vec<u8>>>>,
}

impl Process {
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        let spawned = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.map_err(|error| Error::Unavailable(format!("it cannot be started: {error}")))?;
        // restic must not inherit a member's protection from the OOM killer. Only Linux has this file.
        let _ = std::fs::write(format!("/proc/{}/oom_score_adj", child.id()), "0");
        let (stdout, mut stderr) = child.stdout.take().zip(child.stderr.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        let stderr = thread::spawn(move || {
            let mut start = Vec::new();
            stderr.by_ref().take(MAX_ERROR_BYTES).read_to_end(&mut start)?;
            io::copy(&mut stderr, &mut io::sink()).map(|_| start)
        });
        Ok(Self { stdin: child.stdin.take(), stdout, stderr: Some(stderr), child: Arc::new(Mutex::new(child)) })
    }

    /// Ends the input, and returns the output.
    pub fn finish(&mut self) -> io::Result<String> {
        self.stdin = None;
        io::read_to_string(self.take(MAX_OUTPUT_BYTES))
    }
}

impl Read for Process {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.stdout.read(out)?;
        if length > 0 || out.is_empty() {
            return Ok(length);
        }
        let status = lock(&self.child).wait()?;
        if status.success() {
            return Ok(0);
        }
        let stderr = self.stderr.take().and_then(|thread| thread.join().ok()?.ok()).unwrap_or_default();
        Err(Error::from_output(&format!("{}\n{status}", String::from_utf8_lossy(&stderr))).into())
    }
}

impl Drop for Process {
    /// Runs before `stdin` is closed, which restic would take for the end of a complete file.
    fn drop(&mut self) {
        let mut child = lock(&self.child);
        let _ = child.kill().and_then(|()| child.wait());
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
