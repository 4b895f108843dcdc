//! The file of logins, `CONFIG.logins`.
//!
//! It is apart from the contexts, so that they can be shared without tokens, and so that an older CLI keeps it intact.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use trellis_oidc::login::{Registration, Tokens};
use trellis_proto::file::{self, FileError};

use super::{Flow, LoginError};

const VERSION: u32 = 1;
/// Longer than a refresh can take.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK_PERIOD: Duration = Duration::from_millis(20);

/// The stored login of one context.
#[derive(Clone, Serialize, Deserialize)]
pub struct Login {
    /// The provider and the client ID.
    pub registration: Registration,
    /// How the user logs in again.
    pub flow: Flow,
    /// `None` after a logout.
    pub tokens: Option<Tokens>,
}

#[derive(Serialize, Deserialize)]
struct Logins {
    version: u32,
    contexts: BTreeMap<String, Login>,
}

/// Where one context's login is stored.
#[derive(Debug, Clone)]
pub struct Slot {
    path: PathBuf,
    /// The context's name.
    pub context: String,
}

/// The right to change the file, until it is dropped.
pub struct Locked<'a> {
    slot: &'a Slot,
    _lock: File,
}

impl Slot {
    /// `config` is the file that has the context.
    pub fn new(config: &Path, context: &str) -> Self {
        Self { path: config.with_added_extension("logins"), context: context.to_owned() }
    }

    /// `None` if the context has never logged in.
    pub fn read(&self) -> Result<Option<Login>, LoginError> {
        Ok(self.read_all()?.remove(&self.context))
    }

    /// Waits until no other process is changing the file.
    pub async fn lock(&self) -> Result<Locked<'_>, LoginError> {
        let path = self.path.with_added_extension("lock");
        let opened = trellis_atomic_file::write_options(0o600).create(true).open(&path);
        let file = opened.map_err(FileError::io(&path))?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Locked { slot: self, _lock: file }),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => tokio::time::sleep(LOCK_PERIOD).await,
                Err(TryLockError::WouldBlock) => {
                    return Err(FileError::io(&path)(std::io::Error::other("another command holds this lock")).into());
                }
                Err(TryLockError::Error(error)) => return Err(FileError::io(&path)(error).into()),
            }
        }
    }

    fn read_all(&self) -> Result<BTreeMap<String, Login>, FileError> {
        Ok(file::read::<Logins>(&self.path, VERSION)?.map(|file| file.contexts).unwrap_or_default())
    }
}

impl Locked<'_> {
    /// Replaces or removes the login.
    pub fn write(&self, login: Option<Login>) -> Result<(), LoginError> {
        let Slot { path, context } = self.slot;
        let mut contexts = self.slot.read_all()?;
        match login {
            Some(login) => contexts.insert(context.clone(), login),
            None => contexts.remove(context),
        };
        Ok(file::write(path, &Logins { version: VERSION, contexts })?)
    }
}
