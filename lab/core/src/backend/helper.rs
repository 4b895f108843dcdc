//! Background processes of a lab on the host.

use std::{
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use trellis_proto::patience::stretched;

use super::Lifecycle;
use crate::{
    Error, Result,
    base::{log_file, process::Process, wait},
};

pub(super) const START_TIMEOUT: Duration = Duration::from_secs(20);

/// One such process, with `NAME.pid` and `NAME.log` in the lab's directory.
pub(crate) struct Helper<'a> {
    lab: &'a dyn Lifecycle,
    name: String,
}

impl<'a> Helper<'a> {
    pub(crate) fn new(lab: &'a dyn Lifecycle, name: impl Into<String>) -> Self {
        Self { lab, name: name.into() }
    }

    pub(crate) fn file(&self, extension: &str) -> PathBuf {
        self.lab.lab_layout().root.join(format!("{}.{extension}", self.name))
    }

    pub(crate) fn process(&self) -> Option<Process> {
        Process::load(&self.file("pid"))
    }

    pub(crate) fn stop(&self) -> Result<()> {
        self.process().map_or(Ok(()), |process| process.kill_and_wait())
    }

    /// The command that runs another program as this helper.
    pub(crate) fn command(&self, program: &str) -> Result<Command> {
        self.in_background(self.lab.host_command(program)?)
    }

    /// The command that runs a hidden subcommand of `trellis-lab` for this lab.
    pub(crate) fn subcommand(&self, name: &str) -> Result<Command> {
        let mut command = self.in_background(self.lab.helper_command()?)?;
        command.arg(name);
        Ok(command)
    }

    fn in_background(&self, mut command: Command) -> Result<Command> {
        // A process group of its own keeps the terminal's Ctrl-C away from it.
        command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
        command.stderr(log_file::append(&self.file("log"))?);
        Ok(command)
    }

    /// Starts the command and waits until it is `ready`.
    pub(crate) fn start(&self, mut command: Command, mut ready: impl FnMut() -> bool) -> Result<()> {
        let what = format!("the lab's {} process", self.name);
        let mut child = command.spawn().map_err(Error::io(format!("start {what}")))?;
        if let Some(process) = Process::of(child.id().cast_signed()) {
            process.store(&self.file("pid"))?;
        }
        let exited =
            wait::until(&format!("the start of {what}"), stretched(START_TIMEOUT), || match child.try_wait() {
                Ok(Some(status)) => Ok(Some(status)),
                _ if ready() => Ok(None),
                _ => Err(format!("not ready{}", log_file::tail_of(&self.file("log")))),
            })?;
        exited.map_or(Ok(()), |status| Err(Error::command(what, status, log_file::tail_of(&self.file("log")))))
    }
}
