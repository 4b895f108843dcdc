//! The lab's errors; each names what it was about and, where there is one, the way out.

use std::{fmt::Display, io, path::PathBuf, process::Output, time::Duration};

/// Result with the lab's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

pub(crate) const MAX_MOUNTS: usize = 16;

/// Why something could not be done.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The lab is already there.
    #[error("lab {name:?} already exists in {path}: `trellis-lab down --name {name}` removes it")]
    Exists {
        /// The lab.
        name: String,
        /// Its folder.
        path: PathBuf,
    },
    /// No such lab.
    #[error("lab {name:?} not found in {path}: `trellis-lab up --name {name}` creates it")]
    NoLab {
        /// The lab.
        name: String,
        /// Where it would be.
        path: PathBuf,
    },
    /// No such node in the topology.
    #[error("lab {lab:?} has no node {node:?}; it has {known}")]
    NoNode {
        /// The lab.
        lab: String,
        /// What was asked for.
        node: String,
        /// What there is, comma separated.
        known: String,
    },
    /// The node's power is off.
    #[error("node {node} is off: `trellis-lab start {node} {lab}` starts it")]
    Off {
        /// The node.
        node: String,
        /// The option that names its lab: there may be others, with a node of that name.
        lab: String,
    },
    /// The node stands still, as would whoever enters it.
    #[error("node {node} is paused: `trellis-lab resume {node} {lab}` resumes it")]
    Paused {
        /// The node.
        node: String,
        /// As in [`Error::Off`].
        lab: String,
    },
    /// A topology that cannot be built.
    #[error("topology: {0}")]
    Topology(String),
    /// A folder that cannot be shared.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// What the machine lacks for a lab.
    #[error("{what}: {how}")]
    Lacking {
        /// What is missing.
        what: String,
        /// How to get it.
        how: String,
    },
    /// An operating system call failed.
    #[error("{what}: {source}")]
    Io {
        /// What was being done, to what.
        what: String,
        /// What the system said.
        source: io::Error,
    },
    /// The kernel refused a netlink request.
    #[error("{what}: {source}")]
    Netlink {
        /// What was being done, to what.
        what: String,
        /// What the kernel said.
        source: rtnetlink::Error,
    },
    /// A loop device, tap device or file system refused a request.
    #[error(transparent)]
    Kernel(#[from] trellis_sandbox::SandboxError),
    /// A program ended with a failure.
    #[error("{what} failed ({status}){output}")]
    Command {
        /// The program and where it ran.
        what: String,
        /// How it ended.
        status: String,
        /// What it printed, indented, or nothing.
        output: String,
    },
    /// A state that was waited for did not come.
    #[error("timed out after {seconds} s waiting for {what}; last seen: {last}")]
    Deadline {
        /// The state waited for.
        what: String,
        /// The limit.
        seconds: u64,
        /// The last observation.
        last: String,
    },
    /// The API refused a call.
    #[error("{what}: {message}")]
    Api {
        /// The call.
        what: String,
        /// What the API said.
        message: String,
    },
    /// A file or answer that cannot be understood.
    #[error("{what}: {why}")]
    Format {
        /// The file or answer.
        what: String,
        /// What is wrong with it.
        why: String,
    },
}

/// For `or_else` after a removal: a file that does not exist counts as removed.
pub fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

/// The result of opening or reading a file, with `None` if it does not exist.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| ignore_missing(error).map(|()| None))
}

impl Error {
    /// `what` is invalid, for the reason `why`.
    pub fn format(what: impl Display, why: impl Display) -> Self {
        Self::Format { what: what.to_string(), why: why.to_string() }
    }

    /// `what` is missing, and `how` says how to get it.
    pub fn lacking(what: impl Display, how: impl Display) -> Self {
        Self::Lacking { what: what.to_string(), how: how.to_string() }
    }

    /// The program `what` ended with `status`. `output` is appended to the message.
    pub fn command(what: impl Display, status: impl Display, output: String) -> Self {
        Self::Command { what: what.to_string(), status: status.to_string(), output }
    }

    /// `what` did not come within `limit`, and `last` is the last observation.
    pub fn deadline(what: impl Display, limit: Duration, last: impl Display) -> Self {
        Self::Deadline { what: what.to_string(), seconds: limit.as_secs(), last: last.to_string() }
    }

    /// For `map_err`: an I/O error about `what`.
    pub fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    /// For `map_err`: an errno about `what`.
    pub fn errno(what: impl Into<String>) -> impl FnOnce(nix::errno::Errno) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source: source.into() }
    }

    /// For `map_err`: a netlink error about `what`.
    pub fn netlink(what: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> Self {
        let what = what.into();
        move |source| Self::Netlink { what, source }
    }

    /// A failed call about objects.
    pub(crate) fn client(error: trellis_client::Error) -> Self {
        let text = error.to_string();
        let code = tonic::Status::from(error).code();
        Self::Api { what: "API call".to_owned(), message: format!("{text} ({code:?})") }
    }

    /// For `map_err`: a refused API call.
    pub fn api(what: impl Into<String>) -> impl FnOnce(tonic::Status) -> Self {
        let what = what.into();
        move |status| Self::Api { what, message: format!("{} ({:?})", status.message(), status.code()) }
    }
}

/// Passes on the output of a program that succeeded. `quote` makes the end of the error from its stderr.
pub fn require_success(what: impl Display, output: Output, quote: impl FnOnce(&str) -> String) -> Result<Output> {
    if output.status.success() {
        return Ok(output);
    }
    Err(Error::command(what, output.status, quote(&String::from_utf8_lossy(&output.stderr))))
}

/// For [`require_success`]: each line on a new line, indented.
pub fn indented<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines.map(|line| format!("\n    {line}")).collect()
}

/// Why a folder cannot be shared.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum MountError {
    #[error("expected HOST:NODE or HOST:NODE:ro, such as ./src:/src")]
    Syntax,
    #[error("the path on the nodes, {0:?}, must be absolute and have no \"..\"")]
    Relative(PathBuf),
    #[error("{path:?} overlaps {reserved}, which the node manages; choose another path, such as /mnt/shared")]
    Reserved { path: PathBuf, reserved: &'static str },
    #[error("cannot mount a folder at or below the file {0:?}")]
    OnFile(PathBuf),
    #[error("cannot mount a file at the directory {0:?}; add the file's name")]
    OnDirectory(PathBuf),
    #[error("cannot share the single file {0:?} with VMs; share its directory")]
    FileWithVms(PathBuf),
    #[error("the mounts at {0:?} and {1:?} overlap")]
    Nested(PathBuf, PathBuf),
    #[error("a lab has at most {MAX_MOUNTS} mounts")]
    TooMany,
    #[error("cannot share {path:?}: {source}")]
    Host { path: PathBuf, source: io::Error },
    #[error("cannot share {path:?}: it overlaps {managed:?}, whose files the lab deletes")]
    Managed { path: PathBuf, managed: PathBuf },
}
