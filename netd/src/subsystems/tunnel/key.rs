//! The node's private WireGuard key. A new one is used at once, and saved in the background.

use crate::kernel::wireguard::Key;
use crate::state::store::{self, Saving, Store, StoreError};

pub(super) struct PrivateKey {
    store: Store,
    unsaved: Option<(Key, Saving)>,
}

impl PrivateKey {
    pub(super) fn new(store: Store) -> Self {
        Self { store, unsaved: None }
    }

    /// Generates a key whenever the file is missing, and repeats a write that has failed.
    pub(super) fn get(&mut self) -> Result<Key, StoreError> {
        if let Some((key, saving)) = self.unsaved.take_if(|(_, saving)| saving.is_finished())
            && let Err(error) = store::finish(saving)
        {
            tracing::error!(%error, "cannot save the WireGuard key; trying again");
            return self.save(key);
        }
        if let Some((key, _)) = self.unsaved {
            return Ok(key);
        }
        match self.store.load_wireguard_key()? {
            Some(key) => Ok(key),
            None => self.save(rand::random()),
        }
    }

    fn save(&mut self, key: Key) -> Result<Key, StoreError> {
        self.unsaved = Some((key, self.store.save_wireguard_key_in_background(key)?));
        Ok(key)
    }
}
