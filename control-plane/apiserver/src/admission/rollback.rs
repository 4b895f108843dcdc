//! Refuses values that the previous release considers invalid, as long as the cluster can return to it. That
//! release could read such an object, but not update it.
//!
//! This release accepts no such value. One that does compares the store's feature level with its own here.

use super::Plugin;

pub(super) struct NewValues;

impl Plugin for NewValues {}
