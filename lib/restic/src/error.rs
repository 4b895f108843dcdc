use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use serde_json::Value;

/// The words of Linux, of rest-server, and of the common object stores, in lower case.
const FULL_PHRASES: [&str; 6] =
    ["no space left", "quota exceeded", "insufficient storage", "bucket quota", "cap exceeded", "minimum free"];
const RETRY_PHRASE: &str = ", retrying after";
const MAX_MESSAGES: usize = 4;

/// The cause inside this crate's I/O errors.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("restic 0.14 or later is needed, but {0}; install it, for example with `sudo apt install restic`")]
    Unavailable(String),
    #[error("cannot open the repository; if it is new, create it with `restic -r REPOSITORY init` ({0})")]
    NoRepository(String),
    #[error("wrong password for the repository; it is RESTIC_PASSWORD if that is set, or else the backup's passphrase")]
    WrongPassword,
    #[error("the repository is locked; if no restic is using it, run `restic -r REPOSITORY unlock` ({0})")]
    Locked(String),
    #[error("the repository or TMPDIR is full; free some space, then run `restic -r REPOSITORY prune` ({0})")]
    Full(String),
    #[error(
        "cannot read the backup's data; run `restic -r REPOSITORY check --read-data`, or pick another backup ({0})"
    )]
    Unreadable(String),
    #[error(
        "the repository is damaged, so this backup failed and no older one was deleted; \
         run `restic -r REPOSITORY check --read-data`, and repair it as that advises ({0})"
    )]
    Damaged(String),
    #[error("no such backup, or no complete one; list them with `trellis cluster backups restic:REPOSITORY`")]
    NoBackup,
    #[error(
        "the repository has backups of several clusters or CAs; pick one with restic:REPOSITORY#NAME. The newest are {0}"
    )]
    SeveralClusters(String),
    #[error("the server refused the login; check RESTIC_REST_USERNAME and RESTIC_REST_PASSWORD ({0})")]
    Unauthorized(String),
    #[error(
        "the server needs a login, but restic {0} ignores RESTIC_REST_USERNAME and RESTIC_REST_PASSWORD; \
         install restic 0.16.1 or later"
    )]
    RestLoginIgnored(String),
    #[error("the repository refuses deletions; if it is append-only, set backup-retention=off ({0})")]
    DeletionRefused(String),
    #[error("restic made no progress for {seconds} s; check that the repository's server or disk answers ({output})")]
    Stalled { seconds: u64, output: String },
    #[error("restic was killed, perhaps for lack of memory ({0})")]
    Killed(ExitStatus),
    #[error("restic was interrupted")]
    Cancelled,
    #[error("restic failed: {0}")]
    Failed(String),
}

impl Error {
    /// The cause of an error of this crate.
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    /// Reads restic's messages, because before 0.17 it exits with 1 whatever the cause.
    pub(crate) fn from_output(output: &str, status: ExitStatus) -> Self {
        let text = summarize(output).unwrap_or_else(|| format!("it ended with {status}"));
        match output {
            // Ctrl-C reaches restic directly.
            _ if output.contains("signal interrupt received") => Self::Cancelled,
            _ if status.code().is_none() => Self::Killed(status),
            _ if output.contains("wrong password") => Self::WrongPassword,
            _ if output.contains("already locked") => Self::Locked(text),
            _ if is_full(output) => Self::Full(text),
            _ if output.contains("401 Unauthorized") || output.contains("response (401)") => Self::Unauthorized(text),
            _ if output.contains("Is there a repository") => Self::NoRepository(text),
            _ if output.contains("cannot dump") => Self::Unreadable(text),
            _ => Self::Failed(text),
        }
    }

    pub(crate) fn from_stall(output: &str, timeout: Duration) -> Self {
        let retries: Vec<&str> = output.lines().filter(|line| line.contains(RETRY_PHRASE)).collect();
        let text = summarize(&retries.join("\n")).unwrap_or_else(|| "it reported no error".to_owned());
        if is_full(output) { Self::Full(text) } else { Self::Stalled { seconds: timeout.as_secs(), output: text } }
    }
}

fn is_full(output: &str) -> bool {
    let output = output.to_lowercase();
    FULL_PHRASES.iter().any(|phrase| output.contains(phrase))
}

/// restic's last messages on one line, without its JSON, its stack traces, or any retry but the last.
fn summarize(output: &str) -> Option<String> {
    let mut messages: Vec<String> = Vec::new();
    for line in output.replace("\x1b[2K", "").lines().filter(|line| !is_stack_frame(line)) {
        let decoded = json_message(line);
        let words: Vec<&str> = decoded.as_deref().unwrap_or(line).split(char::is_control).collect();
        let message = words.join(" ").trim().trim_start_matches("Fatal: ").to_owned();
        if message.contains(RETRY_PHRASE) {
            messages.retain(|earlier| !earlier.contains(RETRY_PHRASE));
        }
        if !message.is_empty() && !messages.contains(&message) {
            messages.push(message);
        }
    }
    let last = &messages[messages.len().saturating_sub(MAX_MESSAGES)..];
    if last.is_empty() { None } else { Some(last.join("; ")) }
}

/// With `--json`, restic prints most errors as objects. Release 0.14 leaves their text out.
fn json_message(line: &str) -> Option<String> {
    let object: Value = serde_json::from_str(line).ok().filter(Value::is_object)?;
    let message = object["message"].as_str().or(object["error"]["message"].as_str());
    Some(message.unwrap_or_default().to_owned())
}

/// Go prints a function's name, and then its file after a tab.
fn is_stack_frame(line: &str) -> bool {
    let is_function = ["github.com/", "golang.org/", "main.", "runtime."].iter().any(|start| line.starts_with(start));
    let is_file = line.starts_with('\t') && (line.contains(".go:") || line.contains(".s:"));
    is_function || is_file
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}
