//! Traffic between a lab and the rest of the world.
//!
//! No lab address or route appears in the host's network namespace. Traffic crosses only through helper processes:
//! image pulls through the [`relay`], Pod traffic through the optional [`egress`] gateway, and connections from
//! 127.0.0.1 through [`api_port`] and [`expose`], and to it through [`host_ports`]. The helpers run in the lab's
//! cgroups, so `down` ends them.

pub mod api_port;
mod cache;
pub mod client;
pub mod egress;
pub mod expose;
mod forward;
pub mod host_ports;
pub mod registry;
pub mod relay;

use std::{
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use trellis_proto::patience::stretched;

use super::peer;
pub use crate::base::layout::Outbound;
use crate::{
    Error, Result,
    backend::Namespaces,
    base::{process::Process, wait},
    node::spawn,
};

const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts the helpers that the lab's [`Outbound`] setting calls for, with the caller's proxy and CA settings.
/// Running ones are replaced.
pub fn restart_helpers(lab: &Namespaces) -> Result<()> {
    let _lock = lab.layout().lock()?;
    start_helpers(lab, lab.underlay()?.pid())
}

/// Restarts the helpers that keep something for each node, after nodes were added, removed or restored.
pub(crate) fn follow_nodes(lab: &Namespaces) -> Result<()> {
    let _lock = lab.layout().lock()?;
    if lab.underlay().is_ok() && relay::is_needed(lab) {
        relay::start(lab)?;
    }
    Ok(())
}

/// The caller holds the lab's lock, or is creating the lab.
pub(crate) fn start_helpers(lab: &Namespaces, underlay_pid: i32) -> Result<()> {
    api_port::start(lab)?;
    registry::resume(lab);
    host_ports::resume(lab);
    if relay::is_needed(lab) {
        relay::start(lab)?;
    }
    if lab.outbound() == Outbound::Egress {
        egress::start(lab, underlay_pid)?;
    }
    Ok(())
}

/// Finds a program, which Debian's package of the same name installs, for the feature `user`.
pub(crate) fn find_program(name: &str, user: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|dir| dir.join(name)).find(|p| p.is_file());
    let how = format!("install it (`apt-get install {name}`)");
    found.ok_or_else(|| Error::lacking(format!("{user} needs {name}, which is not on the PATH"), how))
}

/// A background process on the host, with `NAME.pid` and `NAME.log` in the lab's directory.
pub(crate) struct Helper<'a> {
    lab: &'a Namespaces,
    name: String,
}

impl<'a> Helper<'a> {
    pub(crate) fn new(lab: &'a Namespaces, name: impl Into<String>) -> Self {
        Self { lab, name: name.into() }
    }

    pub(crate) fn file(&self, extension: &str) -> PathBuf {
        self.lab.layout().root.join(format!("{}.{extension}", self.name))
    }

    pub(crate) fn process(&self) -> Option<Process> {
        Process::load(&self.file("pid"))
    }

    fn stop(&self) -> Result<()> {
        self.process().map_or(Ok(()), |process| process.kill_and_wait())
    }

    /// The command that runs `program` in the helpers' cgroup.
    fn command(&self, program: &str) -> Result<Command> {
        let (mut command, _) = peer::command(self.lab, self.lab.exe(), "outside.helpers", program)?;
        // A process group of its own keeps the terminal's Ctrl-C away from it.
        command.stdin(Stdio::null()).stdout(Stdio::null()).current_dir("/").process_group(0);
        command.stderr(spawn::append(&self.file("log"))?);
        Ok(command)
    }

    /// The command that runs a hidden subcommand of `trellis-lab` for this lab.
    pub(crate) fn subcommand(&self, name: &str) -> Result<Command> {
        let mut command = self.command(&self.lab.exe().to_string_lossy())?;
        command.args(["--name", &self.lab.layout().name, name]);
        // The default or relative directory must mean the same after the change to /.
        let base =
            std::path::absolute(crate::base::layout::Layout::base()).map_err(Error::io("find the lab directory"))?;
        command.env("TRELLIS_LAB_DIR", base);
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
                _ => Err(format!("not ready{}", spawn::tail_of(&self.file("log")))),
            })?;
        exited.map_or(Ok(()), |status| Err(Error::command(what, status, spawn::tail_of(&self.file("log")))))
    }
}
