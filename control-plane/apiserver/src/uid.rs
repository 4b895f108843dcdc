//! Random identifiers.

use uuid::Uuid;

/// The thread's generator is a CSPRNG and needs no system call.
pub fn random_uid() -> Uuid {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid()
}
