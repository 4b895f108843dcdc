//! Deleting a Node frees its name, so that a machine can join under it again.

use trellis_model::Resource;
use trellis_store::{Op, Store};

use super::{Admission, Plugin};
use crate::error::ApiError;
use crate::names;

pub(super) struct NodeNames;

impl Plugin for NodeNames {
    fn extend(&self, _: &Admission, store: &Store, ops: &mut Vec<Op>) -> Result<(), ApiError> {
        let freed = names_freed(store, ops);
        ops.extend(freed);
        Ok(())
    }
}

/// What goes with the Nodes that `ops` remove: their names, which may be joined with again. For
/// everybody who removes objects, in the same transaction, after `ops`.
fn names_freed(store: &Store, ops: &[Op]) -> Vec<Op> {
    let removed = ops.iter().filter_map(|op| match op {
        Op::Delete { key, .. } if key.kind == Resource::Node.name() && key.group.is_empty() => Some(&*key.name),
        _ => None,
    });
    removed.flat_map(|node| names::freed(store, node)).collect()
}
