//! `trellis-lab dashboard`: runs `trellis dashboard`, reports the lab's state to it, and injects the faults it asks for.
//!
//! The two talk in lines of JSON over a socket pair, so the HTTP server needs no root rights. Each fault runs as a
//! `trellis-lab` command of its own.

mod fault;
mod state;

use std::{
    collections::BTreeSet,
    ffi::OsString,
    io::{BufRead, BufReader, Write},
    os::{
        fd::OwnedFd,
        unix::{fs::MetadataExt, net::UnixStream, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use serde::Deserialize;
use serde_json::{Value, json};
use trellis_lab_core::base::concurrency::lock;
use trellis_lab_core::{
    Error, Result,
    backend::{ChaosBackend, Namespaces, Vagrant},
    client::Api,
    cluster::contexts,
    lifecycle::Inventory,
    node::enter,
};
use trellis_proto::client::Contexts;

use self::fault::{Fault, FaultError};
use self::state::LabState;

const NAMESPACES_POLL_PERIOD: Duration = Duration::from_millis(250);
/// Each poll runs the hypervisor's command once for every VM.
const VAGRANT_POLL_PERIOD: Duration = Duration::from_secs(3);

enum Target {
    Namespaces(String),
    Vagrant(PathBuf),
}

#[derive(Deserialize)]
struct Request {
    id: u64,
    #[serde(flatten)]
    task: Task,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Task {
    Fault(Value),
    /// What a wipe of this node would erase.
    Inventory(String),
}

struct Link {
    target: Target,
    exe: PathBuf,
    socket: Mutex<UnixStream>,
    /// What the running commands change: nodes by name, and the network as `None`.
    busy: Mutex<BTreeSet<Option<String>>>,
    last_state: Mutex<LabState>,
}

pub(crate) fn of_namespaces(name: &str, port: u16) -> Result<ExitCode> {
    run(Target::Namespaces(name.to_owned()), port)
}

pub(crate) fn of_vagrant(folder: &Path, port: u16) -> Result<ExitCode> {
    Vagrant::open(folder)?.fetch_context()?;
    run(Target::Vagrant(folder.to_owned()), port)
}

fn run(target: Target, port: u16) -> Result<ExitCode> {
    let exe = std::env::current_exe().map_err(Error::io("find this program"))?;
    let (socket, theirs) = UnixStream::pair().map_err(Error::io("create a socket pair"))?;
    let requests = BufReader::new(socket.try_clone().map_err(Error::io("duplicate a socket"))?);
    let link = Arc::new(Link {
        target,
        exe,
        socket: Mutex::new(socket),
        busy: Mutex::default(),
        last_state: Mutex::default(),
    });
    let server = link.server_command(port)?.stdin(OwnedFd::from(theirs)).spawn();
    let mut server = server.map_err(Error::io("start trellis dashboard"))?;

    let reporter = Arc::clone(&link);
    thread::spawn(move || reporter.report_state_forever());
    for line in requests.lines().map_while(std::result::Result::ok) {
        let Ok(Request { id, task }) = serde_json::from_str(&line) else { continue };
        let link = Arc::clone(&link);
        thread::spawn(move || {
            let reply = match link.perform(task) {
                Ok(answer) => json!({"id": id, "answer": answer}),
                Err(error) => json!({"id": id, "error": error.to_string()}),
            };
            link.report_state();
            send(&mut lock(&link.socket), &reply);
        });
    }
    let status = server.wait().map_err(Error::io("wait for trellis dashboard"))?;
    Ok(ExitCode::from(enter::exit_code(status)))
}

fn send(socket: &mut UnixStream, message: &Value) {
    // If the server has exited, the loop in `run` ends.
    let _ = socket.write_all(format!("{message}\n").as_bytes());
}

impl Link {
    /// Opened for every use, because nodes can be added and removed meanwhile.
    fn open(&self) -> Result<Box<dyn ChaosBackend>> {
        Ok(match &self.target {
            Target::Namespaces(name) => Box::new(Namespaces::open(name, self.exe.clone())?),
            Target::Vagrant(folder) => Box::new(Vagrant::open(folder)?),
        })
    }

    fn server_command(&self, port: u16) -> Result<Command> {
        let lab = self.open()?;
        let own_contexts = lab.lab_layout().contexts();
        if !own_contexts.exists() {
            let how = "create it with `trellis-lab up`, without --bare";
            return Err(Error::lacking(format!("lab {} has no cluster to show", lab.topology().name), how));
        }
        // The lab's own programs may be of an older release.
        let beside = self.exe.with_file_name("trellis");
        let mut command = Command::new(if beside.is_file() { beside } else { lab.cli() });
        command.args(["dashboard", "--lab-on-stdin", "--port", &port.to_string()]).env_remove("TRELLIS_CONTEXT");
        let (users_contexts, context) = (Contexts::default_path(), lab.context());
        match sudo_caller().filter(|(uid, _)| has_context(&users_contexts, *uid, &context, &own_contexts)) {
            Some((uid, gid)) => {
                command.uid(uid).gid(gid).args(["--context", &context]).arg("--config").arg(users_contexts)
            }
            None => command.arg("--config").arg(own_contexts),
        };
        Ok(command)
    }

    fn report_state_forever(&self) {
        loop {
            self.report_state();
            thread::sleep(match self.target {
                Target::Namespaces(_) => NAMESPACES_POLL_PERIOD,
                Target::Vagrant(_) => VAGRANT_POLL_PERIOD,
            });
        }
    }

    fn report_state(&self) {
        // Locked first, so that an older state cannot follow a newer one.
        let mut socket = lock(&self.socket);
        let mut last = lock(&self.last_state);
        let state = match self.open().and_then(|lab| state::read(&*lab, &last)) {
            Ok(state) => {
                *last = state;
                json!(*last)
            }
            Err(error) => json!({"error": error.to_string(), "nodes": []}),
        };
        send(&mut socket, &json!({"state": state}));
    }

    fn perform(&self, task: Task) -> std::result::Result<Value, FaultError> {
        match task {
            Task::Fault(fault) => self.inject(fault).map(|()| Value::Null),
            Task::Inventory(node) => {
                let lab = self.open()?;
                let api = Api::open(&lab.lab_layout().contexts())?;
                Ok(json!(Inventory::of(&*lab, &api, &node)?))
            }
        }
    }

    fn inject(&self, fault: Value) -> std::result::Result<(), FaultError> {
        let fault: Fault = serde_json::from_value(fault)?;
        let changed = fault.changed_node().map(str::to_owned);
        if !lock(&self.busy).insert(changed.clone()) {
            return Err(FaultError::Busy(changed.unwrap_or_else(|| "the network".to_owned())));
        }
        let result = self.run_command(&fault);
        lock(&self.busy).remove(&changed);
        result
    }

    fn run_command(&self, fault: &Fault) -> std::result::Result<(), FaultError> {
        let before = state::read(&*self.open()?, &LabState::default())?;
        let arguments = fault.arguments(&before)?;
        let target: Vec<OsString> = match &self.target {
            Target::Namespaces(name) => vec!["--name".into(), name.into()],
            Target::Vagrant(folder) => vec!["--vagrant".into(), "--vagrant-dir".into(), folder.into()],
        };
        let mut command = Command::new(&self.exe);
        // In a process group of its own, Ctrl-C does not leave a fault half injected.
        command.args(target).args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
        let output = command.output().map_err(Error::io("run trellis-lab"))?;
        if output.status.success() {
            return Ok(());
        }
        let printed = String::from_utf8_lossy(&output.stderr);
        Err(FaultError::Command(printed.trim().trim_start_matches("trellis-lab: ").to_owned()))
    }
}

/// The user and group that ran sudo.
fn sudo_caller() -> Option<(u32, u32)> {
    let id = |name: &str| std::env::var(name).ok()?.parse().ok();
    id("SUDO_UID").zip(id("SUDO_GID")).filter(|_| nix::unistd::geteuid().is_root())
}

/// Whether the file is the user's, and its context of that name leads to this lab.
fn has_context(file: &Path, uid: u32, name: &str, own_contexts: &Path) -> bool {
    let is_theirs = file.metadata().is_ok_and(|metadata| metadata.uid() == uid);
    let (Ok(theirs), Ok(own)) = (Contexts::load(file), contexts::read(own_contexts)) else { return false };
    is_theirs && theirs.contexts.get(name).is_some_and(|context| context.endpoints == own.endpoints)
}
