//! Pulling images from a fake registry, and storing them.
#![allow(clippy::unwrap_used, missing_docs)]

mod registry;
mod store;
