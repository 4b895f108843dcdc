//! Runs commands that another thread can watch and kill.

use std::io::{self, BufRead as _, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::history::{Exit, Outcome};

pub const POLL_PERIOD: Duration = Duration::from_millis(10);

/// Shared by the commands of one operation.
#[derive(Default)]
pub struct Control {
    printed: Mutex<String>,
    kill: AtomicBool,
    finished: AtomicBool,
}

impl Control {
    pub fn printed(&self) -> MutexGuard<'_, String> {
        self.printed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A restore is silent while it verifies its file, and polling the cluster meanwhile would only slow it down.
    pub fn has_printed(&self) -> bool {
        !self.printed().is_empty()
    }

    pub fn kill(&self) {
        self.kill.store(true, Ordering::Relaxed);
    }

    pub fn finish(&self) {
        self.finished.store(true, Ordering::Relaxed);
    }

    pub fn is_finished(&self) -> bool {
        self.finished.load(Ordering::Relaxed)
    }

    fn collect(&self, stream: Option<impl Read>) -> String {
        let lines = stream.into_iter().flat_map(|stream| BufReader::new(stream).split(b'\n')).map_while(Result::ok);
        let mut text = String::new();
        for line in lines {
            let line = String::from_utf8_lossy(&line) + "\n";
            self.printed().push_str(&line);
            text.push_str(&line);
        }
        text
    }
}

pub struct Output {
    /// `None` if it was killed.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    pub fn success(self) -> anyhow::Result<String> {
        anyhow::ensure!(self.code == Some(0), "{}", self.exit().output);
        Ok(self.stdout)
    }

    pub fn exit(&self) -> Exit {
        let outcome = match self.code {
            Some(0) => Outcome::Succeeded,
            Some(4) if self.stderr.contains("may have the new data or the old") => Outcome::Unknown,
            Some(1..=4) => Outcome::Failed,
            _ => Outcome::Unknown,
        };
        let status = self.code.map_or("killed".to_owned(), |code| format!("exit {code}"));
        Exit { outcome, output: format!("{}{}({status})", self.stdout, self.stderr) }
    }
}

pub fn run(command: &mut Command, control: &Control, limit: Duration) -> io::Result<Output> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let deadline = Instant::now() + limit;
    thread::scope(|scope| {
        let (stdout, stderr) = (scope.spawn(|| control.collect(stdout)), scope.spawn(|| control.collect(stderr)));
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(Output { code: status.code(), stdout: join(stdout), stderr: join(stderr) });
            }
            if control.kill.load(Ordering::Relaxed) || Instant::now() >= deadline {
                child.kill()?;
            }
            thread::sleep(POLL_PERIOD);
        }
    })
}

pub fn join<T>(thread: thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
