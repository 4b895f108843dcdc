//! Create, update and patch.

use http::StatusCode;
use trellis_model::Subresource;

use super::view::View;
use super::{Error, Request, Response, Result, State, body, response};
use crate::api::ops::{Answer, Effect, Target};

pub(super) async fn create(state: &State, mut request: Request, target: &Target, view: &View) -> Result<Response> {
    let options = request.write_options()?;
    let json = request.json().await?;
    written(state.ops.create(&request.caller, target, &json, &options).await?, view)
}

pub(super) async fn update(
    state: &State,
    mut request: Request,
    target: &Target,
    part: Subresource,
    view: &View,
) -> Result<Response> {
    let options = request.write_options()?;
    let json = request.json().await?;
    written(state.ops.update(&request.caller, target, part, &json, &options).await?, view)
}

pub(super) async fn patch(
    state: &State,
    mut request: Request,
    target: &Target,
    part: Subresource,
    view: &View,
) -> Result<Response> {
    let options = request.write_options()?;
    let media_type = request.media_type();
    if media_type != "application/merge-patch+json" {
        return Err(Error::unsupported_media_type(&media_type, "application/merge-patch+json"));
    }
    let patch = request.bytes().await?;
    body::check_depth(&patch)?;
    written(state.ops.patch(&request.caller, target, part, &patch, &options).await?, view)
}

pub(super) fn written(answer: Answer, view: &View) -> Result<Response> {
    let code = if answer.effect == Effect::Created { StatusCode::CREATED } else { StatusCode::OK };
    let mut response = response::json(code, view.object(answer.json, answer.revision)?);
    response::warn(&mut response, &answer.warnings);
    Ok(response)
}
