//! Images of a node: pulled from registries or imported from archives, verified, unpacked once
//! a layer, and handed out as a list of folders for an overlay root.
//!
//! ```text
//!  registry ──pull──┐                 ┌─ layers/<diff id>/   one folder a layer, shared
//!                   ├─► decompress ─► untar (unpack/)        between images
//!  archive ─import──┘   hash, bound   └─ images/<id>.json    names, config, layers: written
//!                                        last, after syncfs
//! ```
//! An image's record is written only when all its layers are complete and on disk; layers that no
//! record names are what a crash left, and go at the next start.
//!
//! A layer is never unpacked on top of the lower ones, so it cannot see them: if it writes through a
//! symbolic link of a lower layer, a directory replaces the link. This is a crate of its own so that
//! its tests with malicious archives build without the agent.
//!
//! Left out on purpose: building and pushing; file systems other than overlayfs.
#![forbid(unsafe_code)]

mod archive;
mod download;
mod error;
pub mod gc;
mod hosts;
mod json;
mod layer;
mod lent;
mod manifest;
#[doc(hidden)] // Public for the fuzz targets.
pub mod members;
mod name;
mod partial;
mod pipe;
mod platform;
mod pull;
mod rate_limit;
mod registry;
mod relay;
mod remote;
mod store;
mod tls;
pub mod unpack;

pub use error::ImageError;
pub use json::replace_invalid_utf8;
pub use lent::Lent;
pub(crate) use name::parse;
pub use name::{HUB, HUB_IN_CONFIG};
pub use oci_client::Reference;
pub use oci_spec::image::ImageConfiguration;
pub use pull::{Auth, Progress, PullPolicy, Resolved};
pub use registry::RegistryFailure;
pub use store::{Image, ImageStore, Options, sharing};

/// Puts a name into its full form: `nginx` is `docker.io/library/nginx:latest`.
pub fn normalize(name: &str) -> Result<String, ImageError> {
    parse(name).map(|r| r.whole())
}
