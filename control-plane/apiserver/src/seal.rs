//! Secrets lie encrypted in log, store and snapshot: the proposer seals the whole object, the
//! reader opens it. The seal holds the object's identity, so that one Secret's ciphertext cannot
//! be passed off as another's.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use bytes::Bytes;
use trellis_proto::pki::{self, Key as EncryptionKey};
use trellis_store::{Key, Versioned, splice_revision};

use crate::error::ApiError;

/// Seals with the primary key-encryption key, and opens with any. Clones share the keys.
#[derive(Debug, Clone)]
pub struct Sealer {
    keys: Arc<RwLock<Keys>>,
}

#[derive(Debug)]
struct Keys {
    primary: EncryptionKey,
    secondary: Vec<EncryptionKey>,
}

impl Keys {
    fn all(&self) -> impl Iterator<Item = &EncryptionKey> {
        std::iter::once(&self.primary).chain(&self.secondary)
    }
}

impl Sealer {
    /// With the cluster's key-encryption key.
    pub fn new(key: EncryptionKey) -> Self {
        Self { keys: Arc::new(RwLock::new(Keys { primary: key, secondary: Vec::new() })) }
    }

    fn read(&self) -> RwLockReadGuard<'_, Keys> {
        self.keys.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The primary key, for what else is sealed with it.
    pub fn key(&self) -> EncryptionKey {
        self.read().primary.clone()
    }

    /// The key that opens an envelope. If there is none, the primary one, whose error names both IDs.
    pub fn key_of(&self, sealed: &[u8]) -> EncryptionKey {
        let keys = self.read();
        keys.secondary.iter().find(|key| key.has_sealed(sealed)).unwrap_or(&keys.primary).clone()
    }

    /// The key with this ID.
    pub fn find(&self, id: [u8; 4]) -> Option<EncryptionKey> {
        self.read().all().find(|key| key.id() == id).cloned()
    }

    /// All keys, the primary one first.
    pub fn keys(&self) -> Vec<EncryptionKey> {
        self.read().all().cloned().collect()
    }

    /// Adds a key that only opens.
    pub fn add(&self, key: EncryptionKey) {
        let mut keys = self.keys.write().unwrap_or_else(PoisonError::into_inner);
        if keys.all().all(|known| known.id() != key.id()) {
            keys.secondary.push(key);
        }
    }

    /// Replaces all keys.
    pub fn set_keys(&self, primary: EncryptionKey, secondary: Vec<EncryptionKey>) {
        *self.keys.write().unwrap_or_else(PoisonError::into_inner) = Keys { primary, secondary };
    }

    /// Ciphertext of an object's JSON.
    pub fn seal(&self, key: &Key, json: &[u8]) -> Bytes {
        pki::seal(&self.key(), key.to_string().as_bytes(), json).into()
    }

    /// The object's JSON as admitted, without metadata.resourceVersion.
    ///
    /// # Errors
    /// [`ApiError::Internal`] when the seal is of another key or broken.
    pub fn open(&self, object: &Versioned) -> Result<Bytes, ApiError> {
        if !object.object.sealed {
            return Ok(object.object.json.clone());
        }
        let context = object.key.to_string();
        let plain = pki::open(&self.key_of(&object.object.json), context.as_bytes(), &object.object.json)
            .map_err(|e| ApiError::Internal(format!("cannot decrypt {context}: {e}")))?;
        Ok(Bytes::copy_from_slice(&plain))
    }

    /// The object's JSON with metadata.resourceVersion at `revision`.
    ///
    /// # Errors
    /// Those of [`Sealer::open`].
    pub fn json_at(&self, object: &Versioned, revision: u64) -> Result<Bytes, ApiError> {
        if !object.object.sealed {
            return Ok(object.json_at_revision(revision));
        }
        Ok(splice_revision(&self.open(object)?, object.object.splice_at, revision))
    }
}
