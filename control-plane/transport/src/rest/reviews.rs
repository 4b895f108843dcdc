//! The review APIs, and the `token` subresource of ServiceAccounts.

use http::StatusCode;
use trellis_apiserver::reviews::{self, Review};
use trellis_apiserver::token_request;

use super::route::Verb;
use super::subresources::check_route;
use super::{Error, Request, Response, Result, Route, State, response};

pub(super) async fn review(state: &State, mut request: Request, route: &Route, verb: Verb) -> Result<Response> {
    let is_routed = |review: &Review| {
        let (group, _, plural) = review.names();
        group == route.group && plural == route.resource && route.name.is_empty()
    };
    let review = Review::ALL.into_iter().find(is_routed).ok_or_else(Error::no_route)?;
    check_route(route, review.namespaced(), verb, Verb::Create)?;
    let is_converted = |range: &str| range.split(';').any(|parameter| parameter.trim().starts_with("as="));
    if request.header("accept").unwrap_or_default().split(',').all(is_converted) {
        let message = "a review cannot be returned as a Table or as PartialObjectMetadata";
        return Err(Error::new(StatusCode::NOT_ACCEPTABLE, "NotAcceptable", message));
    }
    let json = request.json().await?;
    let answer = reviews::create(&state.ops, &request.caller, review, &route.namespace, &json).await?;
    Ok(response::value(StatusCode::CREATED, &answer))
}

pub(super) async fn token(state: &State, mut request: Request, route: &Route, verb: Verb) -> Result<Response> {
    check_route(route, true, verb, Verb::Create)?;
    let dry_run = request.write_options()?.dry_run;
    let json = request.json().await?;
    let mut answer = token_request::create(&state.ops, &request.caller, &route.namespace, &route.name, &json).await?;
    if dry_run {
        answer["status"]["token"] = "".into();
    }
    Ok(response::value(StatusCode::CREATED, &answer))
}
