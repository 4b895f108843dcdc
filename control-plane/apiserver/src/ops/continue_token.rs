//! The opaque token that continues a list: a version, the revision that all pages are of, and
//! the last key of the page before.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use trellis_model::Resource;
use trellis_store::Key;

use super::ApiError;
use super::encode::key_of;

const VERSION: u8 = 1;

#[derive(Serialize, Deserialize)]
struct Token<'a> {
    v: u8,
    kind: &'a str,
    revision: u64,
    namespace: std::borrow::Cow<'a, str>,
    name: std::borrow::Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    started: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining: Option<u64>,
}

/// Where a list continues.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Position {
    /// `None` continues an expired list at the current revision.
    pub revision: Option<u64>,
    /// The last object of the previous page.
    pub last: Key,
    /// When the first page was read, in Unix seconds.
    pub started: Option<i64>,
    /// How many objects follow, if they were counted.
    pub remaining: Option<u64>,
}

impl Position {
    pub fn encode(&self) -> String {
        let token = Token {
            v: VERSION,
            kind: &self.last.kind,
            revision: self.revision.unwrap_or(0),
            namespace: self.last.namespace.as_str().into(),
            name: self.last.name.as_str().into(),
            started: self.started,
            remaining: self.remaining,
        };
        // Plain strings and numbers always serialize.
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).unwrap_or_default())
    }

    pub fn decode(kind: Resource, text: &str) -> Result<Self, ApiError> {
        let bad = || ApiError::BadRequest("the continue token does not belong to this list".to_owned());
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| bad())?;
        let token: Token<'_> = serde_json::from_slice(&bytes).map_err(|_| bad())?;
        if token.v != VERSION || token.kind != kind.name() {
            return Err(bad());
        }
        Ok(Self {
            revision: Some(token.revision).filter(|revision| *revision > 0),
            last: key_of(kind, &token.namespace, &token.name),
            started: token.started,
            remaining: token.remaining,
        })
    }
}

/// The token after `last`.
pub(super) fn encode(revision: u64, last: &Key) -> String {
    Position { revision: Some(revision), last: last.clone(), started: None, remaining: None }.encode()
}

/// Revision and last key of a token for a list of `kind`.
pub(super) fn decode(kind: Resource, text: &str) -> Result<(u64, Key), ApiError> {
    Position::decode(kind, text).map(|position| (position.revision.unwrap_or(0), position.last))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn round_trip_and_refusals() {
        let key = key_of(Resource::Pod, "default", "a");
        let token = encode(7, &key);
        assert_eq!(decode(Resource::Pod, &token).unwrap(), (7, key));
        assert!(decode(Resource::Node, &token).is_err());
        assert!(decode(Resource::Pod, "x!").is_err());
        assert!(decode(Resource::Pod, &token[1..]).is_err());
    }
}
