//! Parsing an ID token, and checking its registered claims.

use std::time::{SystemTime, UNIX_EPOCH};

use biscuit::{Empty, jws};
use serde_json::{Map, Value};

use crate::error::InvalidToken;

/// The API server reads 16 KiB of HTTP/2 headers.
pub(crate) const MAX_TOKEN_BYTES: usize = 14 * 1024;
/// How far the provider's clock may be ahead. There is no such leeway for the expiry.
const NOT_BEFORE_LEEWAY_SECONDS: i64 = 60;

/// A token that anybody may have written.
pub struct UnverifiedToken {
    pub(crate) jws: jws::Compact<Vec<u8>, Empty>,
    claims: Map<String, Value>,
}

/// The claims of an accepted token.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Claims {
    /// In Unix seconds.
    pub expires_at: i64,
    /// Every claim, by name.
    pub all: Map<String, Value>,
}

impl UnverifiedToken {
    /// Decodes the claims.
    ///
    /// # Errors
    /// [`InvalidToken::TooLong`], [`InvalidToken::Malformed`].
    pub fn parse(token: &str) -> Result<Self, InvalidToken> {
        if token.len() > MAX_TOKEN_BYTES {
            return Err(InvalidToken::TooLong);
        }
        if token.split('.').count() != 3 {
            return Err(InvalidToken::Malformed);
        }
        let jws = jws::Compact::<Vec<u8>, Empty>::new_encoded(token);
        let payload = jws.unverified_payload().map_err(|_| InvalidToken::Malformed)?;
        Ok(Self { jws, claims: serde_json::from_slice(&payload).map_err(|_| InvalidToken::Malformed)? })
    }

    /// Whether it claims to be from the issuer with this URL.
    pub fn names_issuer(&self, url: &str) -> bool {
        match self.claims.get("iss").and_then(Value::as_str) {
            // Google omits the scheme in some tokens.
            Some("accounts.google.com") => url == "https://accounts.google.com",
            issuer => issuer == Some(url),
        }
    }

    /// Checks everything but the signature.
    pub(crate) fn check_claims(&self, issuer: &str, audiences: &[String], now: i64) -> Result<Claims, InvalidToken> {
        if !self.names_issuer(issuer) {
            return Err(InvalidToken::Issuer);
        }
        let named = match self.claims.get("aud") {
            Some(Value::Array(all)) => all.as_slice(),
            Some(one @ Value::String(_)) => std::slice::from_ref(one),
            _ => return Err(InvalidToken::Claim("aud")),
        };
        if !named.iter().any(|audience| audiences.iter().any(|accepted| audience == accepted)) {
            return Err(InvalidToken::Audience);
        }
        let expires_at = self.time("exp")?.ok_or(InvalidToken::Claim("exp"))?;
        if now >= expires_at {
            return Err(InvalidToken::Expired);
        }
        if self.time("nbf")?.is_some_and(|start| now + NOT_BEFORE_LEEWAY_SECONDS < start) {
            return Err(InvalidToken::NotValidYet);
        }
        Ok(Claims { expires_at, all: self.claims.clone() })
    }

    fn time(&self, claim: &'static str) -> Result<Option<i64>, InvalidToken> {
        match self.claims.get(claim) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => Ok(Some(value.as_f64().ok_or(InvalidToken::Claim(claim))? as i64)),
        }
    }
}

pub(crate) fn now_seconds() -> i64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    elapsed.as_secs().cast_signed()
}
