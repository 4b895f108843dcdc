//! A node's part in sharing images: it copies them from other nodes, serves its own, and reports what it has.
//!
//! ```text
//!  member ◄── Locate ─── this node ─── GetContents, ReadLayer ──► peer ─── Authorize ──► member
//!         ◄── Sync ─────┘
//! ```
//!
//! The control plane's catalog says which image a name stands for, its content digest, and who may use it. A peer is
//! trusted with nothing: [`trellis_image::sharing`] verifies all that it sends.
#![forbid(unsafe_code)]

mod copy;
mod imports;
mod peer;
mod plan;
mod race;
mod serve;
mod sync;

use std::path::Path;
use std::sync::Arc;

use tokio::sync::Notify;
use trellis_image::ImageStore;
use trellis_proto::client::Connection;
use trellis_proto::tls::Credentials;

pub use copy::{Copied, CopyError, Delivery, Location};
pub use peer::Pace;
pub use plan::{Reserve, Users, namespace_grant};
pub use race::Winner;
pub use serve::Service;
pub use sync::{Agent, run};

/// The state that Pods' starts, the server and the background loop share.
#[derive(Debug)]
pub struct Sharing {
    store: ImageStore,
    conn: Connection,
    credentials: Arc<Credentials>,
    node: String,
    imports: imports::Imports,
    changed: Notify,
    traffic: Arc<peer::Traffic>,
}

impl Sharing {
    /// `directory` is that of `store`.
    pub fn new(
        store: ImageStore,
        directory: &Path,
        conn: Connection,
        credentials: Arc<Credentials>,
        node: &str,
    ) -> Arc<Self> {
        let imports = imports::Imports::open(directory);
        let (changed, traffic) = Default::default();
        Arc::new(Self { store, conn, credentials, node: node.to_owned(), imports, changed, traffic })
    }

    /// Reports the node's images soon, because they may have changed.
    pub fn images_changed(&self) {
        self.changed.notify_one();
    }
}
