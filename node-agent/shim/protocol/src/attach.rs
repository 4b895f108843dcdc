//! Attaching to a container's main process.
//!
//! The frame travels like a [`crate::Request`]. A shim that predates it answers [`crate::ErrorCode::Unsupported`].

use serde::{Deserialize, Serialize};

/// The `type` of an [`Attach`] frame.
pub const TYPE: &str = "attach";

/// Copies a running container's output to the two pipes sent with the frame, stdout and stderr. The shim closes
/// them when the container exits, or when their reader has stalled.
///
/// The answer is [`crate::Reply::Done`], with one descriptor if the container has a terminal (its master, for
/// writing and resizing only) or if `stdin` was set (the write end of its stdin, unless that is closed).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename = "attach")]
#[non_exhaustive]
pub struct Attach {
    /// The container.
    pub id: String,
    /// Ask for the container's stdin.
    #[serde(default)]
    pub stdin: bool,
    /// The shim keeps no copy of stdin, so the container reads end of file when the caller closes it.
    #[serde(default)]
    pub stdin_once: bool,
    /// Begin with the output from before the first attach.
    #[serde(default)]
    pub replay: bool,
}
