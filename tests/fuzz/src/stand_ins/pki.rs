//! The real envelope, with only the errors that it returns.

#[path = "../../../../proto/src/pki/seal.rs"]
mod envelope;

pub use envelope::{Key, open, seal};

#[derive(Debug, thiserror::Error)]
#[error("{self:?}")]
pub enum PkiError {
    Malformed(String),
    Broken(String),
    Version(u8),
    WrongKey { found: String, expected: String },
}

fn malformed(what: &str, why: impl std::fmt::Display) -> PkiError {
    PkiError::Malformed(format!("{what}: {why}"))
}
