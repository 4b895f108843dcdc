//! Switches nodes off and on with the user's `--power-command`.
//!
//! From before a node is switched off until it is on again, the journal has a link from its name to the command.

use std::{
    fs,
    io::{Read, Seek},
    os::unix::{fs::symlink, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use trellis_proto::patience::stretched;

use crate::{
    Error, Result,
    backend::Power,
    base::{process::Process, wait},
};

const COMMAND_LIMIT: Duration = Duration::from_secs(120);
/// How long the `off` of a killed test may go on.
const ORPHAN_LIMIT: Duration = Duration::from_secs(15);
const MAX_OUTPUT_BYTES: u64 = 4096;
const JOURNAL: &str = "powered-off";

/// The program's absolute path, because a cleanup may run in another directory.
pub(super) fn locate(program: &Path) -> Result<PathBuf> {
    let why = "no such executable file; it takes one program, without arguments";
    which::which(program).map_err(|_| Error::format(format!("--power-command {}", program.display()), why))
}

pub(super) struct Switch<'a> {
    pub program: &'a Path,
    pub node: &'a str,
    /// The context's directory on this machine.
    pub state: &'a Path,
}

impl Switch<'_> {
    pub fn off(&self) -> Result<()> {
        let journal = self.state.join(JOURNAL);
        let recorded = fs::create_dir_all(&journal)
            .and_then(|()| symlink(self.program, journal.join(self.node)))
            .and_then(|()| fs::File::open(&journal)?.sync_all());
        recorded.map_err(Error::io(journal.display().to_string()))?;
        self.run("off").map(drop)
    }

    pub fn on(&self) -> Result<()> {
        // An `off` that finished later would leave the node off.
        if let Some(orphan) = Process::load(&self.pid_file())
            && wait::until_true("the power command", ORPHAN_LIMIT, || !orphan.alive()).is_err()
        {
            let _ = killpg(Pid::from_raw(orphan.pid), Signal::SIGKILL);
        }
        self.run("on")?;
        let link = self.state.join(JOURNAL).join(self.node);
        fs::remove_file(&link).map_err(Error::io(link.display().to_string()))
    }

    pub fn status(&self) -> Result<Power> {
        match self.run("status")?.as_str() {
            "on" => Ok(Power::On),
            "off" => Ok(Power::Off),
            other => {
                let why = format!("it printed \"{other:.100}\" instead of on or off");
                Err(Error::Format { what: self.describe("status"), why })
            }
        }
    }

    fn pid_file(&self) -> PathBuf {
        self.state.join(format!("{}.pid", self.node))
    }

    fn describe(&self, verb: &str) -> String {
        format!("`{} {verb} {}`", self.program.display(), self.node)
    }

    /// The output goes to files, because a machine that the command starts may inherit it.
    fn run(&self, verb: &str) -> Result<String> {
        let what = self.describe(verb);
        let start = || {
            let (stdout, stderr) = (tempfile::tempfile()?, tempfile::tempfile()?);
            let mut command = Command::new(self.program);
            command.args([verb, self.node]).stdin(Stdio::null()).process_group(0);
            Ok((command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?).spawn()?, stdout, stderr))
        };
        let (mut child, stdout, stderr) = start().map_err(Error::io(&what))?;
        let pid = child.id().cast_signed();
        if verb == "off" {
            let _ = Process::of(pid).map(|process| process.store(&self.pid_file()));
        }
        let exited = || child.try_wait().ok().flatten().ok_or_else(|| "it was still running".to_owned());
        let status = wait::until(&what, stretched(COMMAND_LIMIT), exited).inspect_err(|_| {
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
            let _ = child.wait();
        })?;
        if status.success() {
            return Ok(text_of(stdout));
        }
        Err(Error::Command { what, status: status.to_string(), output: format!(": {}", text_of(stderr)) })
    }
}

fn text_of(mut file: fs::File) -> String {
    let mut bytes = Vec::new();
    let _ = file.rewind().and_then(|()| file.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).trim().replace(char::is_control, " ")
}

/// Switches on the nodes that a test has switched off, and no others.
pub(super) fn restore(state: &Path) -> Result<()> {
    let mut restored = Ok(());
    for entry in fs::read_dir(state.join(JOURNAL)).into_iter().flatten().flatten() {
        let program = fs::read_link(entry.path()).map_err(Error::io(entry.path().display().to_string()))?;
        restored = restored.and(Switch { program: &program, node: &entry.file_name().to_string_lossy(), state }.on());
    }
    restored
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_node_stays_in_the_journal_until_it_is_switched_on() {
        for (program, succeeds) in [("true", true), ("false", false)] {
            let (state, program) = (tempfile::tempdir().unwrap(), locate(Path::new(program)).unwrap());
            let link = state.path().join(JOURNAL).join("n1");
            assert_eq!(Switch { program: &program, node: "n1", state: state.path() }.off().is_ok(), succeeds);
            assert_eq!(fs::read_link(&link).unwrap(), program);
            assert_eq!((restore(state.path()).is_ok(), link.is_symlink()), (succeeds, !succeeds));
        }
    }

    #[test]
    fn a_missing_program_and_an_unclear_status_are_refused() {
        assert!(locate(Path::new("echo on")).is_err() && locate(Path::new("/")).is_err());
        let echo = Switch { program: Path::new("echo"), node: "n1", state: Path::new("") };
        assert!(echo.status().unwrap_err().to_string().contains("\"status n1\" instead of on or off"));
    }
}
