//! Runs the command of a check, and keeps what it printed for the report.

use std::{process::Stdio, time::Duration};

use nix::{sys::signal, unistd::Pid};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    process::Command,
    time::timeout,
};

use crate::{clock::Seconds, record::CommandRun};

/// The end of each stream is kept.
const MAX_OUTPUT_BYTES: usize = 4096;
const MAX_ERROR_CHARACTERS: usize = 200;
/// Of one check, the report shows this many different failures, and the last run.
const MAX_FAILURES: usize = 10;

/// The runs that the report shows, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outputs {
    failures: Vec<CommandRun>,
    latest: Vec<CommandRun>,
}

impl Outputs {
    pub fn add(&mut self, run: CommandRun) {
        self.latest.retain(|other| other.check != run.check);
        let earlier: Vec<&CommandRun> = self.failures.iter().filter(|other| other.check == run.check).collect();
        let is_new = earlier.len() < MAX_FAILURES && earlier.iter().all(|other| other.error != run.error);
        // Before the clock starts, the application may still be starting.
        if run.error.is_some() && is_new && run.at > 0.0 {
            self.failures.push(run);
        } else {
            self.latest.push(run);
        }
    }

    pub(crate) fn into_runs(self) -> Vec<CommandRun> {
        let mut runs = [self.failures, self.latest].concat();
        runs.sort_by(|a, b| a.check.cmp(&b.check).then(a.at.total_cmp(&b.at)));
        runs
    }
}

/// `command` must have its own process group, which is killed at the time limit.
pub(crate) async fn run(command: &mut Command, check: &str, at: Seconds, limit: Duration) -> CommandRun {
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let ended = match command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn() {
        Err(error) => Some(format!("cannot run the command: {error}")),
        Ok(mut child) => {
            let (group, out, err) = (child.id(), child.stdout.take(), child.stderr.take());
            let finished = timeout(limit, async {
                // The child is reaped last, so that its process group cannot be reused before the kill below.
                futures::future::join(read_tail(out, &mut stdout), read_tail(err, &mut stderr)).await;
                child.wait().await
            });
            match finished.await {
                Ok(Ok(status)) if status.success() => None,
                Ok(Ok(status)) => {
                    let printed = last_line(&stderr).or_else(|| last_line(&stdout));
                    Some(printed.map_or(status.to_string(), |line| format!("{status} {line}")))
                }
                Ok(Err(error)) => Some(error.to_string()),
                Err(_) => {
                    if let Some(group) = group {
                        let _ = signal::killpg(Pid::from_raw(group.cast_signed()), signal::SIGKILL);
                    }
                    let _ = child.wait().await;
                    Some("the command timed out".to_owned())
                }
            }
        }
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    CommandRun { check: check.to_owned(), at, error: ended, stdout: text(&stdout), stderr: text(&stderr) }
}

/// Reads to the end, and keeps the last [`MAX_OUTPUT_BYTES`].
pub(crate) async fn read_tail(stream: Option<impl AsyncRead + Unpin>, tail: &mut Vec<u8>) {
    let Some(mut stream) = stream else { return };
    let mut chunk = vec![0; MAX_OUTPUT_BYTES];
    while let Ok(length @ 1..) = stream.read(&mut chunk).await {
        tail.extend_from_slice(&chunk[..length]);
        tail.drain(..tail.len().saturating_sub(MAX_OUTPUT_BYTES));
    }
}

pub(crate) fn last_line(output: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(output);
    text.trim().lines().next_back().map(|line| line.chars().take(MAX_ERROR_CHARACTERS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str, limit: Duration) -> CommandRun {
        run(Command::new("sh").args(["-c", script]).process_group(0), "check", 1.0, limit).await
    }

    #[tokio::test]
    async fn the_end_of_both_streams_is_kept() {
        let long = Duration::from_secs(60);
        let run = shell("seq 100000; echo broken >&2; exit 3", long).await;
        assert_eq!(run.error.as_deref(), Some("exit status: 3 broken"));
        assert!(run.stdout.ends_with("99999\n100000") && run.stdout.len() <= MAX_OUTPUT_BYTES);
        assert_eq!(shell("echo 2 primaries; false", long).await.error.as_deref(), Some("exit status: 1 2 primaries"));
        assert_eq!(shell("echo fine", long).await.error, None);
        assert_eq!(shell("sleep 600", Duration::from_millis(50)).await.error.as_deref(), Some("the command timed out"));
    }

    #[test]
    fn a_report_has_the_first_different_failures_and_the_last_run() {
        let mut outputs = Outputs::default();
        for second in 0..100 {
            let error = (second < 90).then(|| format!("error {}", second / 2));
            outputs.add(CommandRun { at: f64::from(second), error, ..CommandRun::default() });
        }
        let times: Vec<Seconds> = outputs.into_runs().iter().map(|run| run.at).collect();
        assert_eq!(times, [1.0, 2.0, 4.0, 6.0, 8.0, 10.0, 12.0, 14.0, 16.0, 18.0, 99.0]);
    }
}
