//! Starts restic for a repository.

use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, Weak};
use std::{env, io};

use zeroize::Zeroizing;

use crate::Error;
use crate::process::{Process, lock};

const MIN_VERSION: [u32; 2] = [0, 14];
const PASSWORD_VARIABLES: [&str; 3] = ["RESTIC_PASSWORD", "RESTIC_PASSWORD_FILE", "RESTIC_PASSWORD_COMMAND"];
const OBJECT_STORES: [&str; 5] = ["s3:", "b2:", "azure:", "gs:", "swift:"];

/// A repository and its credentials, which restic gets through its environment.
#[derive(Clone)]
pub struct Repository {
    variables: Vec<(&'static str, Zeroizing<String>)>,
    /// Such a store has its own checksums, and often charges for downloads.
    pub(crate) is_object_store: bool,
    /// The last process. `None` after a cancellation.
    running: Arc<Mutex<Option<Weak<Mutex<Child>>>>>,
}

impl Repository {
    /// `location` is what restic's `--repo` takes. `passphrase` is the password, unless the environment has one.
    pub fn new(location: &str, passphrase: &[u8]) -> Self {
        let is_object_store = OBJECT_STORES.iter().any(|scheme| location.starts_with(scheme));
        let running = Arc::new(Mutex::new(Some(Weak::new())));
        let mut repository = Self { variables: Vec::new(), is_object_store, running };
        repository.set_variable("RESTIC_REPOSITORY", location);
        if PASSWORD_VARIABLES.iter().all(|name| env::var_os(name).unwrap_or_default().is_empty()) {
            repository.set_variable("RESTIC_PASSWORD", &String::from_utf8_lossy(passphrase));
        }
        repository
    }

    /// Adds to the environment that restic inherits.
    pub fn set_variable(&mut self, name: &'static str, value: &str) {
        self.variables.push((name, value.to_owned().into()));
    }

    /// When the result is dropped, the current call and all later ones fail.
    pub fn cancel_on_drop(&self) -> impl Send + use<> {
        CancelOnDrop(self.clone())
    }

    /// Removes the locks of this machine's dead processes, and those that nobody has refreshed for 30 minutes.
    pub fn remove_stale_locks(&self) -> io::Result<()> {
        self.run(&["unlock"]).map(drop)
    }

    pub(crate) fn check_version(&self) -> io::Result<()> {
        let output = self.run(&["version"])?;
        let version = output.split_whitespace().nth(1).unwrap_or_default();
        let numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
        if numbers.lt(MIN_VERSION) {
            return Err(Error::Unavailable(format!("version {version:?} is installed")).into());
        }
        Ok(())
    }

    pub(crate) fn run(&self, args: &[&str]) -> io::Result<String> {
        self.spawn(args, Stdio::null())?.finish()
    }

    pub(crate) fn spawn(&self, args: &[&str], stdin: Stdio) -> io::Result<Process> {
        let mut command = Command::new("restic");
        command.args(args).stdin(stdin).envs(self.variables.iter().map(|(name, value)| (name, value.as_str())));
        // They would name a second repository, hide other hosts' snapshots, and fill the output with progress reports.
        command.env_remove("RESTIC_REPOSITORY_FILE").env_remove("RESTIC_HOST").env_remove("RESTIC_PROGRESS_FPS");
        let mut running = lock(&self.running);
        let last = running.as_mut().ok_or_else(|| Error::Failed("cancelled".into()))?;
        let process = Process::spawn(&mut command)?;
        *last = Arc::downgrade(&process.child);
        Ok(process)
    }
}

struct CancelOnDrop(Repository);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(child) = lock(&self.0.running).take().and_then(|last| last.upgrade()) {
            let _ = lock(&child).kill();
        }
    }
}
