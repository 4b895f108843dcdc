//! OpenID discovery, with which other services verify ServiceAccount tokens by themselves.

use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use trellis_apiserver::auth::token::API_AUDIENCE;

use super::{Response, Result, State, response};

/// `/.well-known/openid-configuration`
pub(super) async fn configuration(state: &State) -> Result<Response> {
    keys(state).await?;
    let configuration = json!({"issuer": API_AUDIENCE, "jwks_uri": format!("{API_AUDIENCE}/openid/v1/jwks"),
        "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["ES256"]});
    Ok(cacheable("application/json", &configuration))
}

/// `/openid/v1/jwks`
pub(super) async fn key_set(state: &State) -> Result<Response> {
    Ok(cacheable("application/jwk-set+json", &keys(state).await?))
}

async fn keys(state: &State) -> Result<Value> {
    Ok(state.ops.auth().token_key_set().await?)
}

fn cacheable(content_type: &'static str, document: &Value) -> Response {
    let mut response = response::with_type(StatusCode::OK, content_type, document.to_string().into());
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("public, max-age=3600"));
    response
}
