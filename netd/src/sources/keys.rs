//! The gossip keys: on disk, and passed from the control plane to the gossip thread.
//!
//! `keys/gossip` is the key that the machine joined with, and may be read-only to netd. After a rotation,
//! `pki/netd-gossip.keys` overrides it.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};
use trellis_atomic_file::AtomicFile;
use trellis_gossip::GossipKey;
use trellis_proto::api::NodeKeys;
use trellis_proto::client::Connection;
use trellis_proto::identity::Identity;
use trellis_proto::pki::{Key, PkiError};
use trellis_proto::rotation::{self, ApplyKeys, KeyFileError, read_keys, write_keys};
use trellis_proto::tls::Credentials;

const JOINED_FILE: &str = "keys/gossip";
const OWN_FILE: &str = "pki/netd-gossip.keys";

/// Why the gossip keys cannot be loaded or changed.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    /// A file.
    #[error(transparent)]
    File(#[from] KeyFileError),
    /// Neither file has a key.
    #[error("{0} is missing or empty")]
    Missing(PathBuf),
    /// The control plane sent a malformed key.
    #[error(transparent)]
    Malformed(#[from] PkiError),
    /// netd is shutting down.
    #[error("gossip has stopped")]
    Stopped,
}

/// One key, or two during a rotation.
#[derive(Debug, Clone)]
pub struct GossipKeys {
    /// Encrypts and decrypts.
    pub primary: Key,
    /// Only decrypt.
    pub secondary: Vec<Key>,
}

/// New keys for the gossip thread, and whom to tell when it uses them.
pub type KeyChange = (GossipKeys, oneshot::Sender<()>);

impl GossipKeys {
    /// From the files.
    pub fn load(config_dir: &Path) -> Result<Self, KeysError> {
        if let Some(keys) = Self::from_list(read_keys(&config_dir.join(OWN_FILE))?) {
            return Ok(keys);
        }
        let path = config_dir.join(JOINED_FILE);
        Self::from_list(read_keys(&path)?).ok_or(KeysError::Missing(path))
    }

    fn from_list(keys: Vec<Key>) -> Option<Self> {
        let mut keys = keys.into_iter();
        Some(Self { primary: keys.next()?, secondary: keys.collect() })
    }

    /// The primary one first.
    pub fn all(&self) -> impl Iterator<Item = &Key> {
        std::iter::once(&self.primary).chain(&self.secondary)
    }

    /// Makes `machine` use them.
    pub fn install(&self, machine: &mut trellis_gossip::Gossip) {
        let convert = |key: &Key| GossipKey::new(*key.as_bytes());
        machine.set_keys(&convert(&self.primary), &self.secondary.iter().map(convert).collect::<Vec<_>>());
    }
}

/// Stores and applies the keys that the control plane sends.
#[derive(Debug)]
pub(crate) struct KeyUpdater {
    /// `/etc/trellis`
    pub config_dir: PathBuf,
    /// The keys in use.
    pub current: GossipKeys,
    /// To the gossip thread.
    pub changes: mpsc::Sender<KeyChange>,
}

impl KeyUpdater {
    /// Takes part in key rotations. Never returns.
    pub async fn run(self, connection: Connection, credentials: Arc<Credentials>, node: String) {
        rotation::follow(&connection, &credentials, &Identity::Netd(node), self).await;
    }
}

impl ApplyKeys for KeyUpdater {
    type Error = KeysError;

    async fn apply(&mut self, keys: &NodeKeys) -> Result<(), KeysError> {
        let list: Vec<Key> = keys.gossip_keys.iter().map(|key| Key::from_bytes(key)).collect::<Result<_, _>>()?;
        let is_same = list.iter().map(Key::as_bytes).eq(self.current.all().map(Key::as_bytes));
        let Some(new) = GossipKeys::from_list(list.clone()).filter(|_| !is_same) else { return Ok(()) };
        write_keys(&self.config_dir.join(OWN_FILE), &list)?;
        if let Err(error) = replace_shared_key(&self.config_dir.join(JOINED_FILE), &new.primary) {
            tracing::debug!(%error, "cannot replace the gossip key that the machine joined with");
        }
        let (done, applied) = oneshot::channel();
        self.changes.send((new.clone(), done)).await.map_err(|_| KeysError::Stopped)?;
        applied.await.map_err(|_| KeysError::Stopped)?;
        tracing::info!(primary = ?new.primary, secondary = ?new.secondary, "changed the gossip keys");
        self.current = new;
        Ok(())
    }
}

/// Keeps the file's owner and mode: the control plane is another user, and does not start unless it can read the file.
fn replace_shared_key(path: &Path, key: &Key) -> io::Result<()> {
    let old = fs::metadata(path)?;
    let mut replacement = AtomicFile::recreate(&path.with_extension("new"), 0o600)?;
    fchown(replacement.file(), Some(old.uid()), Some(old.gid()))?;
    replacement.file().set_permissions(old.permissions())?;
    replacement.write_all(key.to_hex().as_bytes())?;
    replacement.persist(path)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::{PermissionsExt as _, chown};

    use super::*;

    #[tokio::test]
    async fn a_rotation_leaves_the_key_readable_by_the_control_plane() {
        let directory = tempfile::tempdir().unwrap();
        let (config_dir, path) = (directory.path().to_owned(), directory.path().join(JOINED_FILE));
        for name in ["keys", "pki"] {
            fs::create_dir(config_dir.join(name)).unwrap();
        }
        write_keys(&path, &[Key::generate()]).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        if rustix::process::geteuid().is_root() {
            chown(&path, Some(997), Some(995)).unwrap();
        }
        let access = || fs::metadata(&path).map(|file| (file.uid(), file.gid(), file.mode())).unwrap();
        let before = access();

        let (changes, mut received) = mpsc::channel::<KeyChange>(1);
        tokio::spawn(async move { received.recv().await.unwrap().1.send(()) });
        let mut updater = KeyUpdater { current: GossipKeys::load(&config_dir).unwrap(), config_dir, changes };
        let new = Key::generate();
        updater
            .apply(&NodeKeys { gossip_keys: vec![new.as_bytes().to_vec().into()], ..NodeKeys::default() })
            .await
            .unwrap();

        assert_eq!(read_keys(&path).unwrap()[0].as_bytes(), new.as_bytes());
        assert_eq!(access(), before);
    }
}
