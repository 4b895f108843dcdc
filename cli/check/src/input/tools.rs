//! kustomize and helm, with limits for each run and for all runs together.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use trellis_cli_core::manifest::program::{self, Limits, RunError};

/// For one run of kustomize or helm.
pub(super) const RUN_LIMITS: Limits = Limits { memory_bytes: 768 << 20, time: Duration::from_secs(120) };
const MAX_TOTAL_MINUTES: u64 = 30;
const MAX_RUNS_OVER_LIMIT: usize = 3;

/// Why a kustomization or chart has no output.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BuildError {
    #[error("neither kustomize nor kubectl is on PATH")]
    NoKustomize,
    #[error("helm is not on PATH")]
    NoHelm,
    #[error("{0} {1}")]
    Run(&'static str, RunError),
    #[error(
        "kustomize and helm have run for {MAX_TOTAL_MINUTES} minutes, or exceeded a limit {MAX_RUNS_OVER_LIMIT} times"
    )]
    Exhausted,
    #[error("the input is too large")]
    Budget,
    #[error("cannot prepare a temporary copy: {0}")]
    Io(#[from] io::Error),
    #[error("it needs {0}")]
    NotLocal(String),
    #[error("it cannot be built without {0}")]
    BaseLeftOut(String),
    #[error("without {0}, kustomize failed: {1}")]
    FailedWithout(String, String),
    #[error("it is a component")]
    Component,
    #[error("{0} is not in the input; --fetch-charts downloads it")]
    NotFetched(String),
    #[error("neither {0} nor its Helm repository is in the input")]
    NoRepository(String),
    #[error("an earlier download of {0} has failed")]
    FetchFailed(String),
    #[error("it has more than {0} dependencies")]
    Dependencies(usize),
    #[error("cannot read {0} as text")]
    Unreadable(String),
}

/// Each method returns the program's output.
pub(crate) trait Tools {
    fn kustomize(&mut self, folder: &Path) -> Result<String, BuildError>;
    fn helm(&mut self, arguments: &[OsString]) -> Result<String, BuildError>;
    /// The contents of all files in a chart archive.
    fn unpack(&mut self, archive: &Path) -> Result<String, BuildError>;
}

/// The programs on `PATH`.
#[derive(Default)]
pub(crate) struct Installed {
    spent: Duration,
    runs_over_limit: usize,
}

impl Installed {
    fn run(&mut self, name: &'static str, command: Command) -> Result<String, BuildError> {
        if self.spent.as_secs() >= MAX_TOTAL_MINUTES * 60 || self.runs_over_limit >= MAX_RUNS_OVER_LIMIT {
            return Err(BuildError::Exhausted);
        }
        let started = Instant::now();
        let result = program::run(command, Some(RUN_LIMITS));
        self.spent += started.elapsed();
        if matches!(result, Err(RunError::Memory(_) | RunError::Output | RunError::Time(_))) {
            self.runs_over_limit += 1;
        }
        result.map(|printed| printed.text).map_err(|error| BuildError::Run(name, error))
    }
}

impl Tools for Installed {
    fn kustomize(&mut self, folder: &Path) -> Result<String, BuildError> {
        self.run("kustomize", program::kustomize(folder).ok_or(BuildError::NoKustomize)?)
    }

    fn helm(&mut self, arguments: &[OsString]) -> Result<String, BuildError> {
        if !program::is_installed("helm") {
            return Err(BuildError::NoHelm);
        }
        let mut command = Command::new("helm");
        command.args(arguments);
        self.run("helm", command)
    }

    fn unpack(&mut self, archive: &Path) -> Result<String, BuildError> {
        let mut command = Command::new("tar");
        command.arg("-xzOf").arg(archive);
        self.run("tar", command)
    }
}
