//! Which kinds are served, and under which paths.

use trellis_model::Resource;

use super::{Error, Result, Route, State};

/// The kind that a path names.
pub(super) fn resolve(_state: &State, route: &Route) -> Result<Resource> {
    let named = |kind: &Resource| {
        kind.plural() == route.resource && kind.group() == route.group && kind.version() == route.version
    };
    Resource::ALL.into_iter().find(named).ok_or_else(Error::no_route)
}

/// The kinds that discovery lists.
pub(super) fn served(state: &State) -> Vec<Resource> {
    let level = state.ops.store().feature_level().max(1);
    Resource::ALL.into_iter().filter(|kind| kind.info().feature_level <= level).collect()
}
