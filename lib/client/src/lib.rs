//! A typed client of the Trellis API, in the shape of kube-rs. It fails over between the members of the control plane,
//! pages lists, repeats writes safely and resumes watches. Start at [`Api`].
//!
//! The crate is not published, so depend on a checkout of Trellis. It re-exports [`k8s_openapi`].
//!
//! ```toml
//! [dependencies]
//! trellis-client = { path = "../trellis/lib/client" }
//! futures = { version = "0.3", default-features = false }
//! serde = { version = "1", features = ["derive"] }
//! serde_json = "1"
//! tokio = { version = "1", features = ["macros", "rt-multi-thread", "time"] }
//! ```
//!
//! A program connects with one of the CLI's [`Contexts`], from the file that `TRELLIS_CONFIG` names or the default one.
//!
//! # Deploy an image
//!
//! Run this with `cargo run -p trellis-client --example deploy -- IMAGE`:
#![doc = concat!("```no_run\n", include_str!("../examples/deploy.rs"), "```")]
//!
//! # Write a controller
//!
//! [`Api::dynamic`] reads a custom resource into any serde type. Apply this definition:
#![doc = concat!("```yaml\n", include_str!("../examples/controller.yaml"), "```")]
//!
//! Then run this with `cargo run -p trellis-client --example controller`, and create a Site:
#![doc = concat!("```no_run\n", include_str!("../examples/controller.rs"), "```")]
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
