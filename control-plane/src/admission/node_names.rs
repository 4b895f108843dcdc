//! Deleting a Node frees its name, so that a machine can join under it again.

use super::{Admission, Plugin};
use crate::api::ops::ApiError;
use crate::api::ops::delete::names_freed;
use crate::store::{Op, Store};

pub(super) struct NodeNames;

impl Plugin for NodeNames {
    fn extend(&self, _: &Admission, store: &Store, ops: &mut Vec<Op>) -> Result<(), ApiError> {
        let freed = names_freed(store, ops);
        ops.extend(freed);
        Ok(())
    }
}
