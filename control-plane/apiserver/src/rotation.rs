//! The steps of a key rotation.

use serde::{Deserialize, Serialize};

/// See [`crate::keys`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Both keys are accepted, and the old one is used.
    Distribute,
    /// Both keys are accepted, and the new one is used.
    Switch,
    /// Stored data moves to the new encryption key.
    Reencrypt,
    /// The old key is refused and deleted.
    Retire,
}
