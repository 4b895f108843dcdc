//! Create, update and patch.

use bytes::Bytes;
use http::StatusCode;
use trellis_apiserver::ops::{Action, Answer, Call, Effect, FieldOptions, PatchType, Target, WriteRequest};
use trellis_model::Subresource;

use super::route::Verb;
use super::view::View;
use super::{Error, Request, Response, Result, State, body, response};

/// Serves a create, an update or a patch.
pub(super) async fn serve(
    state: &State,
    mut request: Request,
    verb: Verb,
    target: &Target,
    part: Subresource,
    view: &View,
) -> Result<Response> {
    let options = request.write_options()?;
    let fields = field_options(&request)?;
    let (action, body) = match verb {
        Verb::Create => (Action::Create, request.json().await?),
        Verb::Update => (Action::Update(part), request.json().await?),
        _ => read_patch(&mut request, part).await?,
    };
    let write = WriteRequest { action, body: &body, fields: Some(&fields) };
    let answer = state.ops.write(Call::new(&request.caller, target, &options), write).await;
    written(answer.map_err(|error| Error::from(error).warned(&options))?, view)
}

async fn read_patch(request: &mut Request, part: Subresource) -> Result<(Action, Bytes)> {
    let media_type = request.media_type();
    let patch_type = PatchType::from_content_type(&media_type).ok_or_else(|| {
        Error::unsupported_media_type(&media_type, &PatchType::ALL.map(PatchType::content_type).join(", "))
    })?;
    let patch = request.bytes().await?;
    // In YAML, brackets need not be balanced. Its parser has a limit of its own.
    if patch_type != PatchType::Apply || patch.trim_ascii_start().starts_with(b"{") {
        body::check_depth(&patch)?;
    }
    trellis_apiserver::audit::request_body(&patch);
    Ok((Action::Patch(patch_type, part), patch))
}

fn field_options(request: &Request) -> Result<FieldOptions> {
    let query = &request.query;
    Ok(FieldOptions {
        manager: query.text("fieldManager").to_owned(),
        user_agent: request.header("user-agent").unwrap_or_default().to_owned(),
        validation: query.text("fieldValidation").parse()?,
        force: query.get("force").map(|_| query.flag("force")),
    })
}

pub(super) fn written(answer: Answer, view: &View) -> Result<Response> {
    let code = if answer.effect == Effect::Created { StatusCode::CREATED } else { StatusCode::OK };
    let json = if answer.revision == 0 { without_revision(answer.json) } else { answer.json };
    let mut response = view.respond(code, json, answer.revision)?;
    response::warn(&mut response, &answer.warnings);
    Ok(response)
}

/// The result of a dry-run create has no `resourceVersion`, so that it can be sent again as a real create.
fn without_revision(json: Bytes) -> Bytes {
    const FIELD: &[u8] = b"\"resourceVersion\":\"0\",";
    match memchr::memmem::find(&json, FIELD) {
        Some(at) => [&json[..at], &json[at + FIELD.len()..]].concat().into(),
        None => json,
    }
}
