use std::io;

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
        "the repository is damaged, so this backup is incomplete and no older one was deleted; \
         run `restic -r REPOSITORY check --read-data`, and repair it as that advises ({0})"
    )]
    Damaged(String),
    #[error("no such backup, or no complete one; list them with `trellis cluster backups restic:REPOSITORY`")]
    NoBackup,
    #[error(
        "the repository has backups of several clusters or CAs; pick one with restic:REPOSITORY#NAME. The newest are {0}"
    )]
    SeveralClusters(String),
    #[error("restic failed: {0}")]
    Failed(String),
}

impl Error {
    /// Reads restic's messages, because before 0.17 it exits with 1 whatever the cause.
    pub(crate) fn from_output(output: &str) -> Self {
        let lines: Vec<&str> = output.split(char::is_control).filter(|line| !line.is_empty()).collect();
        match lines.join(" ") {
            text if text.contains("wrong password") => Self::WrongPassword,
            text if text.contains("already locked") => Self::Locked(text),
            text if text.contains("no space left") || text.contains("quota exceeded") => Self::Full(text),
            text if text.contains("Is there a repository") => Self::NoRepository(text),
            text if text.contains("cannot dump") => Self::Unreadable(text),
            text => Self::Failed(text),
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}
