//! Which kinds are served, and under which paths.

use trellis_model::Resource;

use super::{Error, Result, Route, State};

/// The kind that a path names.
pub(super) async fn resolve(state: &State, route: &Route) -> Result<Resource> {
    if (&*route.group, &*route.version, &*route.resource) == (super::events::GROUP, "v1", "events") {
        return Ok(Resource::Event);
    }
    if (&*route.group, &*route.version, &*route.resource, &*route.subresource)
        == ("autoscaling", "v1", "horizontalpodautoscalers", "")
    {
        return Ok(Resource::HorizontalPodAutoscaler);
    }
    let kind = state.ops.resolve(&route.group, &route.version, &route.resource).await?;
    kind.ok_or_else(Error::no_route)
}
