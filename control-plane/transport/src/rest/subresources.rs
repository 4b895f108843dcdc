//! Subresources that are actions: a Pod's eviction and binding, and a Namespace's finalize.

use http::StatusCode;
use serde::Deserialize;
use trellis_apiserver::ops::{ApiError, Target, WriteOptions};
use trellis_model::Resource;
use trellis_model::k8s_openapi::api::core::v1::Binding;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{DeleteOptions, ObjectMeta};

use super::delete::Deletion;
use super::route::Verb;
use super::view::View;
use super::{Error, Request, Response, Result, Route, State, body, response, write};

/// Of `policy/v1` or `policy/v1beta1`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Eviction {
    #[serde(default)]
    metadata: ObjectMeta,
    delete_options: Option<DeleteOptions>,
}

pub(super) fn check_route(route: &Route, namespaced: bool, verb: Verb, allowed: Verb) -> Result<()> {
    if route.version != "v1" || !route.rest.is_empty() || namespaced == route.namespace.is_empty() {
        return Err(Error::no_route());
    }
    if verb == allowed { Ok(()) } else { Err(Error::method_not_allowed()) }
}

/// The Pod that both the path and the body name. The path of the `bindings` resource has no name.
fn pod(route: &Route, body: &ObjectMeta) -> Result<Target> {
    let name = body.name.as_deref().unwrap_or_default();
    if !route.name.is_empty() && name != route.name {
        return Err(Error::bad_request(format!("the body names the Pod {name:?}, but the path {:?}", route.name)));
    }
    if body.namespace.as_ref().is_some_and(|namespace| !namespace.is_empty() && *namespace != route.namespace) {
        return Err(Error::bad_request("the namespace in the body does not match that in the path"));
    }
    Ok(Target::new(Resource::Pod, &*route.namespace, name))
}

pub(super) async fn evict(state: &State, mut request: Request, route: &Route, verb: Verb) -> Result<Response> {
    check_route(route, Resource::Pod.namespaced(), verb, Verb::Create)?;
    let eviction: Eviction = body::decode("Eviction", &request.json().await?)?;
    let target = pod(route, &eviction.metadata)?;
    let deletion = Deletion::new(&request, Resource::Pod, eviction.delete_options.unwrap_or_default())?;
    let evicted = state.ops.evict(&request.caller, &target, &deletion.args, &deletion.options).await;
    created(evicted.map(drop), &deletion.options)
}

pub(super) async fn bind(state: &State, mut request: Request, route: &Route, verb: Verb) -> Result<Response> {
    check_route(route, Resource::Pod.namespaced(), verb, Verb::Create)?;
    let options = request.write_options()?;
    let binding: Binding = body::decode("Binding", &request.json().await?)?;
    let bound = state.ops.bind(&request.caller, &pod(route, &binding.metadata)?, &binding, &options).await;
    created(bound.map(drop), &options)
}

fn created(result: std::result::Result<(), ApiError>, options: &WriteOptions) -> Result<Response> {
    result.map_err(|error| Error::from(error).warned(options))?;
    let mut response = response::success(StatusCode::CREATED, None);
    response::warn(&mut response, &options.notes.warnings());
    Ok(response)
}

pub(super) async fn finalize(state: &State, mut request: Request, route: &Route, verb: Verb) -> Result<Response> {
    check_route(route, Resource::Namespace.namespaced(), verb, Verb::Update)?;
    let view = View::negotiate(&request, Resource::Namespace, route)?;
    let options = request.write_options()?;
    let json = request.json().await?;
    let target = Target::new(Resource::Namespace, "", &*route.name);
    write::written(state.ops.finalize_namespace(&request.caller, &target, &json, &options).await?, &view)
}
