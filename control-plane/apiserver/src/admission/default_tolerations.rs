//! Gives a new Pod the cluster's `node-lost-timeout` as its toleration of lost nodes.
//!
//! This runs before defaulting, unlike a plugin: afterwards the built-in 300 s would look like the manifest's own.

use trellis_model::settings::NODE_LOST_TIMEOUT;
use trellis_model::{AnyObject, defaults};
use trellis_store::Store;

pub(super) fn add(store: &Store, object: &mut AnyObject) {
    if let AnyObject::Pod(pod) = object
        && let Some(spec) = &mut pod.spec
    {
        let seconds = crate::settings::read(store).get(&NODE_LOST_TIMEOUT).as_secs();
        defaults::tolerate_lost_node(spec, i64::try_from(seconds).unwrap_or(i64::MAX));
    }
}
