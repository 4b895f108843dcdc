//! A typed client of the Trellis API, in the shape of kube-rs. It fails over between the members of the control plane,
//! pages lists, repeats writes safely and resumes watches. Start at [`Api`].
//!
//! Run this with `cargo run -p trellis-client --example deploy -- IMAGE`:
#![doc = concat!("```no_run\n", include_str!("../examples/deploy.rs"), "```")]
#![forbid(unsafe_code)]

mod api;
mod error;
#[doc(hidden)]
pub mod node;
mod params;
pub mod watcher;

pub use api::{Api, Deleted, List, Written, key_of};
pub use error::{Error, Failure, describe};
pub use params::{DeleteParams, FieldValidation, Patch, PatchParams, PostParams, Preconditions, PropagationPolicy};
pub use trellis_model::{Typed, accessors as object, k8s_openapi};
pub use trellis_proto::api::{ApplyOutcome, Consistency, ObjectKey};
pub use trellis_proto::client::{Connection, Contexts};
pub use watcher::{Change, Detail, Event, Retry};
