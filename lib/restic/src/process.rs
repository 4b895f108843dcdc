//! One run of restic. A thread supervises it, and stops it when it is cancelled or makes no progress.

use std::io::{self, Read, Write as _};
use std::path::PathBuf;
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::system::{self, Usage};
use crate::{Error, locks};

const MAX_ERROR_BYTES: usize = 8192;
/// About 200,000 snapshots.
const MAX_OUTPUT_BYTES: u64 = 128 << 20;
const POLL_PERIOD: Duration = Duration::from_millis(20);
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
/// For restic to remove its lock.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// A restic that only waits and retries stays below these, in the time that it may stall.
const MIN_PROGRESS_BYTES: u64 = 32 << 10;
const MIN_PROGRESS_CPU_PERCENT: u32 = 5;

pub(crate) struct Supervision {
    pub is_cancelled: Arc<AtomicBool>,
    pub stall_timeout: Duration,
    pub takes_lock: bool,
    /// See [`locks::record_process`].
    pub state_directory: Option<PathBuf>,
}

/// What the supervisor knows of the caller.
#[derive(Default)]
struct Caller {
    /// While it is false, restic may be waiting for the caller.
    is_waiting: AtomicBool,
    has_left: AtomicBool,
}

enum Ending {
    Exited(ExitStatus),
    Cancelled,
    Stalled(Duration),
}

/// Reading its output to the end fails unless restic has succeeded.
pub(crate) struct Process {
    stdin: Option<ChildStdin>,
    stdout: ChildStdout,
    caller: Arc<Caller>,
    /// `None` once restic has ended.
    threads: Option<Threads>,
    has_succeeded: bool,
}

struct Threads {
    supervisor: JoinHandle<io::Result<Ending>>,
    stderr: JoinHandle<Vec<u8>>,
}

impl Process {
    pub fn spawn(command: &mut Command, supervision: Supervision) -> io::Result<Self> {
        let spawned = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.map_err(|error| Error::Unavailable(format!("it cannot be started: {error}")))?;
        // restic must not inherit a member's protection from the OOM killer. Only Linux has this file.
        let _ = std::fs::write(format!("/proc/{}/oom_score_adj", child.id()), "0");
        let stdin = child.stdin.take();
        let (stdout, stderr) = child.stdout.take().zip(child.stderr.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        let caller = Arc::new(Caller::default());
        let supervised = Arc::clone(&caller);
        let threads = Threads {
            supervisor: thread::spawn(move || supervision.run(child, &supervised)),
            stderr: thread::spawn(move || read_tail(stderr)),
        };
        Ok(Self { stdin, stdout, caller, threads: Some(threads), has_succeeded: false })
    }

    pub fn write(&mut self, data: &[u8]) -> io::Result<()> {
        let written = self.wait_for(|process| process.stdin.as_ref().ok_or(io::ErrorKind::BrokenPipe)?.write_all(data));
        // restic has ended, and says why.
        written.map_err(|error| self.finish().err().unwrap_or(error))
    }

    /// Ends the input, and returns the output.
    pub fn finish(&mut self) -> io::Result<String> {
        self.stdin = None;
        io::read_to_string(self.take(MAX_OUTPUT_BYTES))
    }

    fn wait_for<T>(&mut self, call: impl FnOnce(&mut Self) -> io::Result<T>) -> io::Result<T> {
        self.caller.is_waiting.store(true, Ordering::Relaxed);
        let result = call(self);
        self.caller.is_waiting.store(false, Ordering::Relaxed);
        result
    }

    fn outcome(&mut self) -> io::Result<()> {
        if self.has_succeeded {
            return Ok(());
        }
        let threads = self.threads.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let ending = threads.supervisor.join().map_err(|_| io::ErrorKind::Other)??;
        let stderr = || String::from_utf8_lossy(&threads.stderr.join().unwrap_or_default()).into_owned();
        let error = match ending {
            Ending::Exited(status) if status.success() => {
                self.has_succeeded = true;
                return Ok(());
            }
            Ending::Exited(status) => Error::from_output(&stderr(), status),
            Ending::Cancelled => Error::Cancelled,
            Ending::Stalled(timeout) => Error::from_stall(&stderr(), timeout),
        };
        Err(error.into())
    }
}

impl Read for Process {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.wait_for(|process| {
            let length = process.stdout.read(out)?;
            if length == 0 && !out.is_empty() {
                process.outcome()?;
            }
            Ok(length)
        })
    }
}

impl Drop for Process {
    /// Runs before `stdin` is closed, which restic would take for the end of a complete file.
    fn drop(&mut self) {
        let Some(threads) = self.threads.take() else { return };
        self.caller.has_left.store(true, Ordering::Relaxed);
        threads.supervisor.thread().unpark();
        if let Some(stdin) = &mut self.stdin {
            // Since 0.15, restic does not exit while it waits for input.
            let _ = io::copy(&mut io::repeat(0), stdin);
        }
        let _ = threads.supervisor.join();
    }
}

impl Supervision {
    fn run(&self, mut child: Child, caller: &Caller) -> io::Result<Ending> {
        let record = match &self.state_directory {
            // Without the record, a lock that this process leaves only takes longer to expire.
            Some(directory) if self.takes_lock => locks::record_process(directory, child.id()).ok(),
            _ => None,
        };
        let mut progress = Progress::new();
        let ending = loop {
            if let Some(status) = child.try_wait()? {
                if let Some(record) = record
                    && status.success()
                {
                    let _ = std::fs::remove_file(record);
                }
                return Ok(Ending::Exited(status));
            }
            if self.is_cancelled.load(Ordering::Relaxed) || caller.has_left.load(Ordering::Relaxed) {
                break Ending::Cancelled;
            }
            if progress.has_stalled(&child, caller, self.stall_timeout) {
                break Ending::Stalled(self.stall_timeout);
            }
            thread::park_timeout(POLL_PERIOD);
        };
        self.stop(&mut child).map(|()| ending)
    }

    fn stop(&self, child: &mut Child) -> io::Result<()> {
        if self.takes_lock {
            system::interrupt(child);
            let deadline = Instant::now() + STOP_TIMEOUT;
            while Instant::now() < deadline {
                if child.try_wait()?.is_some() {
                    return Ok(());
                }
                thread::sleep(POLL_PERIOD);
            }
        }
        system::kill(child);
        child.wait().map(drop)
    }
}

/// Most of restic's commands print nothing while they work, so its use of the machine shows whether it does.
struct Progress {
    sampled: Instant,
    last_seen: Instant,
    usage_then: Usage,
}

impl Progress {
    fn new() -> Self {
        Self { sampled: Instant::now(), last_seen: Instant::now(), usage_then: Usage::default() }
    }

    fn has_stalled(&mut self, child: &Child, caller: &Caller, timeout: Duration) -> bool {
        if self.sampled.elapsed() < SAMPLE_PERIOD {
            return false;
        }
        self.sampled = Instant::now();
        let Some(usage) = Usage::of(child.id()) else { return false };
        let bytes = usage.bytes.abs_diff(self.usage_then.bytes);
        let cpu_time = usage.cpu_time.abs_diff(self.usage_then.cpu_time);
        let has_worked = bytes >= MIN_PROGRESS_BYTES || cpu_time >= timeout * MIN_PROGRESS_CPU_PERCENT / 100;
        if has_worked || !caller.is_waiting.load(Ordering::Relaxed) {
            self.last_seen = self.sampled;
            self.usage_then = usage;
        }
        self.last_seen.elapsed() >= timeout
    }
}

/// restic reports each retry, and the cause last.
fn read_tail(mut stderr: ChildStderr) -> Vec<u8> {
    let mut tail = Vec::new();
    let mut buffer = [0; 1024];
    while let Ok(length @ 1..) = stderr.read(&mut buffer) {
        tail.extend_from_slice(&buffer[..length]);
        tail.drain(..tail.len().saturating_sub(MAX_ERROR_BYTES));
    }
    tail
}
