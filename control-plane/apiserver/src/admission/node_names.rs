//! Deleting a Node frees its name, so that a machine can join under it again.

use trellis_store::{Op, Store};

use super::{Admission, Plugin};
use crate::ops::ApiError;
use crate::ops::delete::names_freed;

pub(super) struct NodeNames;

impl Plugin for NodeNames {
    fn extend(&self, _: &Admission, store: &Store, ops: &mut Vec<Op>) -> Result<(), ApiError> {
        let freed = names_freed(store, ops);
        ops.extend(freed);
        Ok(())
    }
}
