//! Runs one plugin.

use std::ffi::OsStr;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal};
use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use trellis_proto::pod_link::POD_INTERFACE;

use crate::message::quote;
use crate::record::Record;
use crate::{PluginFailure, Settings, netns};

const MAX_STDOUT_BYTES: u64 = 1 << 20;
const MAX_STDERR_BYTES: u64 = 16 << 10;
const POLL: Duration = Duration::from_millis(50);
/// How often to look whether killed processes have ended.
const MAX_POLLS: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Add,
    Del,
}

impl Operation {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Add => "ADD",
            Self::Del => "DEL",
        }
    }
}

struct Output {
    status: ExitStatus,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

#[derive(Deserialize)]
struct ReportedError {
    msg: String,
    #[serde(default)]
    details: String,
}

pub(crate) fn find(settings: &Settings, kind: &str) -> Result<PathBuf, PluginFailure> {
    let mut candidates = settings.bin_dirs.iter().map(|dir| dir.join(kind));
    candidates.find(|path| path.is_file()).ok_or_else(|| {
        let dirs: Vec<_> = settings.bin_dirs.iter().map(|dir| dir.to_string_lossy()).collect();
        PluginFailure::NotInstalled(dirs.join(" or "))
    })
}

/// One call of a plugin.
pub(crate) struct Call<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) record: &'a Record,
    pub(crate) kind: &'a str,
    pub(crate) operation: Operation,
    pub(crate) request: Value,
}

impl Call<'_> {
    /// Returns the result of `ADD`, or null for `DEL`.
    pub(crate) async fn run(&self) -> Result<Value, PluginFailure> {
        let mut child = self.spawn().await?;
        let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let input = self.request.to_string();
        let finished = tokio::time::timeout(self.settings.timeout(), communicate(&mut child, input)).await;
        match finished.unwrap_or(Err(PluginFailure::TimedOut(self.settings.timeout_seconds))) {
            Ok(output) => self.interpret(&output),
            Err(failure) => {
                // The child has not been waited for, so its ID still names the group.
                if let Some(group) = group {
                    let _ = rustix::process::kill_process_group(group, Signal::KILL);
                }
                kill_leftovers(&self.record.container_id, self.operation).await;
                Err(failure)
            }
        }
    }

    async fn spawn(&self) -> Result<Child, PluginFailure> {
        let search_path = std::env::join_paths(&self.settings.bin_dirs).map_err(io::Error::other)?;
        // After a reboot there is no namespace.
        let has_netns = self.operation == Operation::Add || netns::is_mounted(&self.record.netns);
        let netns = if has_netns { self.record.netns.clone().into_os_string() } else { OsString::new() };
        let mut command = Command::new(find(self.settings, self.kind)?);
        command
            .env("CNI_COMMAND", self.operation.name())
            .env("CNI_CONTAINERID", &self.record.container_id)
            .env("CNI_NETNS", netns)
            .env("CNI_IFNAME", POD_INTERFACE)
            .env("CNI_ARGS", &self.record.arguments)
            .env("CNI_PATH", search_path)
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        for _ in 0..MAX_POLLS {
            match command.spawn() {
                // An installer is still writing the program.
                Err(error) if Errno::from_io_error(&error) == Some(Errno::TXTBSY) => tokio::time::sleep(POLL).await,
                spawned => return Ok(spawned?),
            }
        }
        Ok(command.spawn()?)
    }

    fn interpret(&self, output: &Output) -> Result<Value, PluginFailure> {
        if !output.status.success() {
            return Err(match serde_json::from_slice::<ReportedError>(&output.stdout) {
                Ok(ReportedError { msg, details }) if details.is_empty() => PluginFailure::Reported(quote(msg)),
                Ok(ReportedError { msg, details }) => PluginFailure::Reported(quote(format!("{msg}; {details}"))),
                Err(_) => {
                    let both = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
                    PluginFailure::Exited { status: output.status, output: quote(both) }
                }
            });
        }
        if self.operation == Operation::Del {
            return Ok(Value::Null);
        }
        let mut result = match serde_json::from_slice(&output.stdout) {
            Ok(Value::Object(fields)) => fields,
            // libcni accepts this as an empty result.
            Ok(Value::Null) => serde_json::Map::new(),
            _ => return Err(PluginFailure::InvalidResult(quote(&output.stdout))),
        };
        if result.get("cniVersion").and_then(Value::as_str).is_none_or(str::is_empty) {
            result.insert("cniVersion".to_owned(), self.record.list.cni_version.clone().into());
        }
        Ok(result.into())
    }
}

async fn communicate(child: &mut Child, input: String) -> Result<Output, PluginFailure> {
    let (Some(mut stdin), Some(stdout), Some(mut stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(io::Error::other("the process has no pipes").into());
    };
    let write = async move {
        // A plugin need not read its input.
        drop(stdin.write_all(input.as_bytes()).await);
        Ok::<(), PluginFailure>(())
    };
    let read_result = async move {
        let bytes = read_up_to(stdout, MAX_STDOUT_BYTES + 1).await?;
        if bytes.len() as u64 > MAX_STDOUT_BYTES {
            return Err(PluginFailure::TooMuchOutput(MAX_STDOUT_BYTES));
        }
        Ok(bytes)
    };
    let read_log = async move {
        // Of a long log, the start and the end.
        let head = read_up_to(&mut stderr, MAX_STDERR_BYTES).await?;
        let mut previous = Vec::new();
        loop {
            let last = read_up_to(&mut stderr, MAX_STDERR_BYTES).await?;
            if (last.len() as u64) < MAX_STDERR_BYTES {
                return Ok::<Vec<u8>, PluginFailure>([head, previous, last].concat());
            }
            previous = last;
        }
    };
    let ((), stdout, stderr) = tokio::try_join!(write, read_result, read_log)?;
    Ok(Output { status: child.wait().await?, stdout, stderr })
}

async fn read_up_to(pipe: impl AsyncRead + Unpin, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.take(limit).read_to_end(&mut bytes).await?;
    Ok(bytes)
}

/// Kills the plugins that still work on an attachment, such as those of an agent that was killed, and waits for them to
/// end. They and their delegates are known by their environment.
pub(crate) async fn kill_leftovers(container_id: &str, operation: Operation) {
    for _ in 0..MAX_POLLS {
        let variables = [format!("CNI_CONTAINERID={container_id}"), format!("CNI_COMMAND={}", operation.name())];
        let killed = tokio::task::spawn_blocking(move || kill_processes_with(&variables)).await;
        if killed.unwrap_or(0) == 0 {
            return;
        }
        tokio::time::sleep(POLL).await;
    }
}

fn kill_processes_with(variables: &[String]) -> usize {
    let mut killed = 0;
    for process in procfs::process::all_processes().into_iter().flatten().flatten() {
        let Some(pid) = Pid::from_raw(process.pid) else { continue };
        let environment = process.environ().unwrap_or_default();
        let is_set = |variable: &String| {
            let Some((name, value)) = variable.split_once('=') else { return false };
            environment.get(OsStr::new(name)).is_some_and(|found| found == value)
        };
        if variables.iter().all(is_set) {
            // The group exists only if this process leads it, as a plugin does.
            let _ = rustix::process::kill_process_group(pid, Signal::KILL);
            let _ = rustix::process::kill_process(pid, Signal::KILL);
            killed += 1;
        }
    }
    killed
}
