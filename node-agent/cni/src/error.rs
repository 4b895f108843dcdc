//! Why a Pod's plugins did not run, or did not succeed.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use crate::config::ConfigError;

/// A failure that keeps a Pod from starting, or from being removed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("invalid CNI configuration {}: {source}", file.display())]
    Config { file: PathBuf, source: ConfigError },
    #[error("CNI plugin {plugin:?} of {} failed on {command}: {source}", file.display())]
    Plugin { plugin: String, file: PathBuf, command: &'static str, source: PluginFailure },
    #[error("the CNI plugins changed the MAC address of eth0 to {0}, but netd delivers only to the original one")]
    MacChanged(String),
    #[error(
        "the default network of Multus in {} is not Trellis' list; delete that file and restart the Multus Pod",
        .0.display()
    )]
    NotDelegated(PathBuf),
    #[error("cannot restore eth0 after a CNI plugin failed: {0}; recreate the Pod")]
    Hidden(io::Error),
    #[error("the annotation {key} is {value:?}, but must be a quantity of bits per second from 1k to 1P")]
    Bandwidth { key: &'static str, value: String },
    #[error("netd's reply has no IPv4 address and gateway")]
    NoAddress,
    #[error("CNI state at {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

impl Error {
    pub(crate) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { path, source }
    }
}

/// Why one call of a plugin failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum PluginFailure {
    #[error("it is not installed in {0}")]
    NotInstalled(String),
    #[error("cannot run it: {0}")]
    Io(#[from] io::Error),
    #[error("it did not finish within {0} s and was killed")]
    TimedOut(u64),
    #[error("{0}")]
    Reported(String),
    #[error("{status}, with the output {output:?}")]
    Exited { status: ExitStatus, output: String },
    #[error("its result is not a JSON object: {0:?}")]
    InvalidResult(String),
    #[error("it printed more than {0} bytes")]
    TooMuchOutput(u64),
}
