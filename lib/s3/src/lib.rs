//! Reads and writes objects in S3, for the backups of the CLI and the control plane.
//!
//! All calls block, like those of a file, because the backup format is written and read by blocking code. `object_store`
//! speaks the protocol, signs and retries, on a thread of the [`Bucket`].

mod bucket;
mod config;
mod crypto;
mod error;
mod executor;
mod object;
mod profile;
mod transport;
mod upload;

pub use bucket::{Bucket, Listed};
pub use config::{Config, ConfigError, Credentials};
pub use error::{Error, Rejection};
pub use executor::CancelOnDrop;
pub use object::Object;
pub use upload::Upload;
