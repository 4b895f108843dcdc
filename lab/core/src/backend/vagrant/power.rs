//! Finds a node's VM, and runs the provider's commands on it.

use std::{
    fs,
    io::ErrorKind,
    net::TcpListener,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use trellis_proto::patience::stretched;

use super::{
    Vagrant, execute,
    provider::{Act, Provider, forwarded_ssh_address},
    stdout_of,
};
use crate::{
    Error, Result,
    backend::{Backend, Power},
    base::error::if_exists,
};

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a VM may be in a state such as `stopping`.
const TRANSITION_LIMIT: Duration = Duration::from_secs(60);

pub(super) struct Vm {
    provider: Provider,
    id: String,
}

impl Vm {
    fn run_once(&self, act: Act<'_>) -> Result<String> {
        let argv = self.provider.command(act, &self.id);
        let what = argv.join(" ");
        stdout_of(&what, execute(Command::new(&argv[0]).args(&argv[1..]), &what)?)
    }

    fn run(&self, act: Act<'_>) -> Result<String> {
        for _ in 0..self.provider.retries() {
            match self.run_once(act) {
                Err(error) if act == Act::Ask && self.is_not_found(&error) => return Err(error),
                Err(Error::Command { .. }) => thread::sleep(RETRY_DELAY),
                result => return result,
            }
            // A command can fail although it took effect, and would then fail every time.
            if act.goal().is_some() && act.goal() == Some(self.power()?) {
                return Ok(String::new());
            }
        }
        self.run_once(act)
    }

    fn is_not_found(&self, error: &Error) -> bool {
        matches!(error, Error::Command { output, .. } if output.contains(self.provider.not_found_message()))
    }

    /// Whether the VM was deleted without Vagrant, which then still has its ID.
    fn is_deleted(&self) -> bool {
        self.run_once(Act::Ask).is_err_and(|error| self.is_not_found(&error))
    }

    /// Waits out transitional states. A deleted VM is off.
    pub(super) fn power(&self) -> Result<Power> {
        let (start, limit) = (Instant::now(), stretched(TRANSITION_LIMIT));
        loop {
            let printed = match self.run(Act::Ask) {
                Err(error) if self.is_not_found(&error) => return Ok(Power::Off),
                printed => printed?,
            };
            if let Some(power) = self.provider.power(&printed) {
                return Ok(power);
            }
            if start.elapsed() >= limit {
                let last = format!("state {:?}", self.provider.state(&printed));
                return Err(Error::deadline(format!("VM {} to be running, paused or off", self.id), limit, last));
            }
            thread::sleep(RETRY_DELAY);
        }
    }

    /// A VM that VirtualBox has suspended is off, but would resume with its unsynced writes.
    fn discard_saved_memory(&self) -> Result<()> {
        if !matches!(self.provider.state(&self.run(Act::Ask)?), "saved" | "aborted-saved") {
            return Ok(());
        }
        let what = format!("VBoxManage discardstate {}", self.id);
        stdout_of(&what, execute(Command::new("VBoxManage").args(["discardstate", &self.id]), &what)?).map(drop)
    }

    /// VirtualBox starts a VM even if it cannot forward the port, and logins then reach whatever has taken it.
    pub(super) fn ssh_port_is_taken(&self) -> Result<bool> {
        let Some(address) = forwarded_ssh_address(&self.run(Act::Ask)?) else { return Ok(false) };
        Ok(TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse))
    }
}

impl Vagrant {
    /// `None` if the VM was never created, or was destroyed or deleted.
    pub(super) fn machine(&self, node: &str) -> Result<Option<Vm>> {
        Ok(self.recorded_machine(node)?.filter(|vm| !vm.is_deleted()))
    }

    /// The VM whose ID Vagrant has. The provider is not asked whether it exists.
    pub(super) fn recorded_machine(&self, node: &str) -> Result<Option<Vm>> {
        self.topology.node(node)?;
        let folder = self.state.join("machines").join(node);
        let entries = if_exists(fs::read_dir(&folder)).map_err(Error::io(folder.display().to_string()))?;
        for entry in entries.into_iter().flatten() {
            let entry = entry.map_err(Error::io(folder.display().to_string()))?;
            let file = entry.path().join("id");
            let id = match fs::read_to_string(&file) {
                Ok(id) => id.trim().to_owned(),
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => continue,
                Err(error) => return Err(Error::io(file.display().to_string())(error)),
            };
            if id.is_empty() {
                continue;
            }
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some(provider) = Provider::ALL.into_iter().find(|provider| provider.folder() == name) else {
                let how = "--vagrant supports only libvirt and virtualbox; see docs/lab/vagrant.md";
                return Err(Error::lacking(format!("the VM of {node} uses the provider {name:?}"), how));
            };
            return Ok(Some(Vm { provider, id }));
        }
        Ok(None)
    }

    pub(super) fn require_machine(&self, node: &str) -> Result<Vm> {
        let how = format!("`{} start {node}` creates it", self.command());
        self.machine(node)?
            .ok_or_else(|| Error::lacking(format!("node {node} has no VM in {}", self.state.display()), how))
    }

    pub(super) fn act(&self, node: &str, act: Act<'_>) -> Result<String> {
        self.require_machine(node)?.run(act)
    }

    /// Succeeds only if the provider reports the VM as off.
    pub(super) fn cut_power(&self, node: &str) -> Result<()> {
        let vm = self.require_machine(node)?;
        if vm.power()? == Power::Off {
            return vm.discard_saved_memory();
        }
        let cut = vm.run(Act::Cut);
        if vm.power()? == Power::Off {
            return Ok(());
        }
        cut?;
        let why = format!("its VM is still on after `{}`", vm.provider.command(Act::Cut, &vm.id).join(" "));
        Err(Error::format(format!("cannot kill {node}"), why))
    }
}
