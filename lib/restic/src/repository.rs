//! Starts restic for a repository.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use std::{env, fs, io};

use tempfile::TempDir;
use trellis_proto::passphrase;
use zeroize::Zeroizing;

use crate::Error;
use crate::process::{Process, Supervision};

const MIN_VERSION: [u32; 2] = [0, 14];
const REST_VARIABLES: [&str; 2] = ["RESTIC_REST_USERNAME", "RESTIC_REST_PASSWORD"];
/// The first release that reads [`REST_VARIABLES`].
const REST_VARIABLES_VERSION: [u32; 3] = [0, 16, 1];
const PASSWORD_VARIABLES: [&str; 3] = ["RESTIC_PASSWORD", "RESTIC_PASSWORD_FILE", "RESTIC_PASSWORD_COMMAND"];
const OBJECT_STORES: [&str; 5] = ["s3:", "b2:", "azure:", "gs:", "swift:"];
/// Longer than restic's own retries.
const DEFAULT_STALL_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const EMPTY_CACHES: &str = "empty-caches";

/// A repository and its credentials, which restic gets through its environment.
#[derive(Clone)]
pub struct Repository {
    location: String,
    variables: Vec<(&'static str, Zeroizing<String>)>,
    /// Those that restic has not rejected yet. Empty if the environment has the password.
    passwords: Arc<Mutex<VecDeque<Zeroizing<String>>>>,
    stall_timeout: Duration,
    pub(crate) state_directory: Option<PathBuf>,
    cache: Cache,
    version: Arc<OnceLock<String>>,
    is_cancelled: Arc<AtomicBool>,
}

#[derive(Clone)]
enum Cache {
    Usual,
    Temporary(Arc<TempDir>),
    Off,
}

impl Repository {
    /// `location` is what restic's `--repo` takes. `passphrase` is the password, unless the environment has one.
    pub fn new(location: &str, passphrase: &[u8]) -> Self {
        let mut repository = Self {
            location: location.to_owned(),
            variables: Vec::new(),
            passwords: Arc::default(),
            stall_timeout: DEFAULT_STALL_TIMEOUT,
            state_directory: None,
            cache: Cache::Usual,
            version: Arc::default(),
            is_cancelled: Arc::default(),
        };
        repository.set_variable("RESTIC_REPOSITORY", location);
        if PASSWORD_VARIABLES.iter().all(|name| env::var_os(name).unwrap_or_default().is_empty()) {
            repository.set_password(passphrase);
        }
        repository
    }

    /// If restic rejects it, its [variants](passphrase::variants) are tried.
    pub fn set_password(&mut self, password: &[u8]) {
        let variants = passphrase::variants(password);
        // The environment cannot hold a NUL.
        let usable = variants.iter().filter(|variant| !variant.contains(&0));
        let passwords = usable.map(|variant| Zeroizing::new(String::from_utf8_lossy(variant).into_owned()));
        self.passwords = Arc::new(Mutex::new(passwords.collect()));
    }

    /// Adds to the environment that restic inherits.
    pub fn set_variable(&mut self, name: &'static str, value: &str) {
        self.variables.push((name, value.to_owned().into()));
    }

    /// A cache can hide damage, even that of another copy of the repository.
    pub fn disable_cache(&mut self) {
        self.cache = Cache::Off;
    }

    /// On Linux, a call fails if restic makes no progress for this long.
    pub fn set_stall_timeout(&mut self, timeout: Duration) {
        self.stall_timeout = timeout;
    }

    /// Where to record the processes that take a lock, so that a later run can remove the locks that they have left.
    pub fn set_state_directory(&mut self, directory: PathBuf) {
        self.state_directory = Some(directory);
    }

    /// When the result is dropped, the current call and all later ones fail.
    pub fn cancel_on_drop(&self) -> impl Send + use<> {
        CancelOnDrop(Arc::clone(&self.is_cancelled))
    }

    pub(crate) fn without_cancellation(&self) -> Self {
        Self { is_cancelled: Arc::default(), ..self.clone() }
    }

    /// Such a store has its own checksums, and often charges for downloads.
    pub(crate) fn is_object_store(&self) -> bool {
        OBJECT_STORES.iter().any(|scheme| self.location.starts_with(scheme))
    }

    /// The repository's directory, if its location is an absolute path.
    pub fn path(&self) -> Option<&Path> {
        Some(Path::new(&self.location)).filter(|path| path.is_absolute())
    }

    /// A copy that sees the repository as a new machine does, and downloads each index and tree only once.
    pub(crate) fn with_empty_cache(&self) -> io::Result<Self> {
        let parent = match &self.state_directory {
            Some(directory) => {
                let parent = directory.join(EMPTY_CACHES);
                // A run that was killed has left its cache.
                let _ = fs::remove_dir_all(&parent);
                fs::create_dir_all(&parent)?;
                parent
            }
            None => env::temp_dir(),
        };
        Ok(Self { cache: Cache::Temporary(Arc::new(tempfile::tempdir_in(parent)?)), ..self.clone() })
    }

    /// Runs the first command, with errors that name a restic that is too old.
    pub(crate) fn open(&self, args: &[&str]) -> io::Result<String> {
        let version = self.version()?;
        let numbers = version.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
        if numbers.clone().lt(MIN_VERSION) {
            return Err(Error::Unavailable(format!("version {version:?} is installed")).into());
        }
        let ignores_login = numbers.lt(REST_VARIABLES_VERSION) && REST_VARIABLES.iter().any(|name| self.has(name));
        self.run(args).map_err(|error| match Error::of(&error) {
            Some(Error::Unauthorized(_)) if ignores_login => Error::RestLoginIgnored(version.to_owned()).into(),
            _ => error,
        })
    }

    fn version(&self) -> io::Result<&str> {
        if let Some(version) = self.version.get() {
            return Ok(version);
        }
        let output = self.run(&["version"])?;
        Ok(self.version.get_or_init(|| output.split_whitespace().nth(1).unwrap_or_default().to_owned()))
    }

    fn has(&self, variable: &str) -> bool {
        self.variables.iter().any(|(name, _)| *name == variable) || env::var_os(variable).is_some()
    }

    pub(crate) fn run(&self, args: &[&str]) -> io::Result<String> {
        loop {
            let result = self.spawn(args, Stdio::null())?.finish();
            let is_rejected = matches!(result.as_ref().map_err(Error::of), Err(Some(Error::WrongPassword)));
            let mut passwords = self.passwords();
            if !is_rejected || passwords.len() <= 1 {
                return result;
            }
            passwords.pop_front();
        }
    }

    fn passwords(&self) -> MutexGuard<'_, VecDeque<Zeroizing<String>>> {
        self.passwords.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn spawn(&self, args: &[&str], stdin: Stdio) -> io::Result<Process> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(Error::Cancelled.into());
        }
        let mut command = Command::new("restic");
        command.args(args).stdin(stdin);
        match &self.cache {
            Cache::Usual => &mut command,
            Cache::Temporary(directory) => command.arg("--cache-dir").arg(directory.path()),
            Cache::Off => command.arg("--no-cache"),
        };
        if let Some(password) = self.passwords().front() {
            command.env("RESTIC_PASSWORD", password.as_str());
        }
        command.envs(self.variables.iter().map(|(name, value)| (name, value.as_str())));
        // They would name a second repository, hide other hosts' snapshots, and fill the output with progress reports.
        command.env_remove("RESTIC_REPOSITORY_FILE").env_remove("RESTIC_HOST").env_remove("RESTIC_PROGRESS_FPS");
        let supervision = Supervision {
            is_cancelled: Arc::clone(&self.is_cancelled),
            stall_timeout: self.stall_timeout,
            takes_lock: !args.contains(&"--no-lock"),
            state_directory: self.state_directory.clone(),
        };
        Process::spawn(&mut command, supervision)
    }
}

struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
