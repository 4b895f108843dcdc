//! The paths that public items had in 0.8.0. This crate itself does not use them.

use serde_json::Value;

use crate::{
    Result,
    client::api::{Api, delete_if_exists, key},
};
pub use crate::{
    backend::namespaces::{outside, peer, router, sites},
    base::{
        capacity, cgroup, concurrency, error, http, layout, netlink, netns, process, programs, progress, remains,
        text_file, toml_file, topology, wait,
    },
    client::flood,
    cluster::workload,
    faults::connections,
    lifecycle::status,
    node::devices,
};

/// Now [`crate::faults`].
pub mod fault {
    pub use crate::{backend::namespaces::delay_line, faults::*, lifecycle::status::active};
}

/// The calls that take a kind's name. Now [`Api::objects`] and [`Api::remove`].
impl Api {
    /// The objects that match a label selector. An empty namespace or selector stands for all.
    pub fn list(&self, kind: &str, namespace: &str, selector: &str) -> Result<Vec<Value>> {
        Ok(self.wait(self.dynamic(key(kind, namespace, "")).labels(selector).list())?.items)
    }

    /// One object; none when there is none of that name.
    pub fn get(&self, kind: &str, namespace: &str, name: &str) -> Result<Option<Value>> {
        self.wait(self.dynamic(key(kind, namespace, "")).get_opt(name))
    }

    /// Applies a JSON merge patch.
    pub fn patch(&self, kind: &str, namespace: &str, name: &str, patch: &Value) -> Result<()> {
        self.wait(self.dynamic(key(kind, namespace, "")).patch(name, patch)).map(drop)
    }

    /// Deletes an object; none of that name is fine.
    pub fn delete(&self, kind: &str, namespace: &str, name: &str, grace_seconds: Option<i64>) -> Result<()> {
        self.wait(delete_if_exists(&self.dynamic(key(kind, namespace, "")), name, grace_seconds))
    }
}
