//! The time limit of every request but watches and streams, which the `timeout` parameter can shorten.

use std::time::Duration;

use axum::extract;
use axum::middleware::Next;
use http::StatusCode;
use tokio::time::error::Elapsed;
use trellis_model::duration::{self, Syntax};
use trellis_proto::patience::stretched;

use super::{Error, Query, Response, Result};

/// Includes the time to read the request's body.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// As in Kubernetes, a duration that is not positive or is above the limit means the limit.
pub(super) fn timeout(query: &Query) -> Result<Duration> {
    let (text, limit) = (query.text("timeout"), stretched(MAX_TIMEOUT));
    if text.is_empty() {
        return Ok(limit);
    }
    match duration::parse(text, Syntax::Go) {
        Ok(wanted) if wanted.is_positive() => Ok(wanted.unsigned_abs().min(limit)),
        Ok(_) => Ok(limit),
        Err(why) => Err(Error::bad_request(format!("invalid timeout specified in the request URL: {text:?}: {why}"))),
    }
}

pub(super) fn exceeded(_: Elapsed) -> Error {
    let message = "the request did not complete in time; a write may still take effect";
    Error::new(StatusCode::GATEWAY_TIMEOUT, "Timeout", message).terminated()
}

/// For the paths that need no credential.
pub(super) async fn enforce(request: extract::Request, next: Next) -> Result<Response> {
    let limit = timeout(&Query::parse(request.uri().query().unwrap_or_default()))?;
    tokio::time::timeout(limit, next.run(request)).await.map_err(exceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parameter_only_shortens_the_limit() {
        let parse = |text: &str| timeout(&Query::parse(&format!("timeout={text}"))).ok();
        assert_eq!(parse("1.5s"), Some(Duration::from_millis(1500)));
        assert_eq!(["", "0", "0s", "-1s", "1000h"].map(parse), [Some(stretched(MAX_TIMEOUT)); 5]);
        assert_eq!(["soon", "5", "1d"].map(parse), [None; 3]);
    }
}
