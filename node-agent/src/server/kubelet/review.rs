//! Asks the control plane whose token a request has, and whether that user may read this Node's subresource.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use http::{HeaderMap, header};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;
use trellis_proto::api::ReviewRequest;
use trellis_proto::api::access_client::AccessClient;
use trellis_proto::client::Connection;

use super::Error;

/// The control plane issues no longer token.
const MAX_TOKEN_BYTES: usize = 8 * 1024;
/// How long a revoked token or permission may still work here.
const REMEMBER_ALLOWED: Duration = Duration::from_secs(60);
const REMEMBER_REFUSED: Duration = Duration::from_secs(5);
const MAX_REMEMBERED: usize = 256;
/// Anybody who reaches the port can cause a review, and the agent's other calls share its limits on the member.
const MAX_REVIEWS: usize = 8;

/// The SHA-256 of a token, and the subresources that it was checked for.
type Key = ([u8; 32], &'static [&'static str]);
/// An answer, and when it expires.
type Remembered = (Result<(), Error>, Instant);

pub(super) fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let token = token.trim();
    // Only a JSON Web Token is worth a review.
    let is_plausible = token.len() <= MAX_TOKEN_BYTES && token.matches('.').count() == 2;
    (scheme.eq_ignore_ascii_case("bearer") && is_plausible).then_some(token)
}

pub(super) struct Reviewer {
    conn: Connection,
    node: String,
    reviews: Semaphore,
    remembered: Mutex<HashMap<Key, Remembered>>,
}

impl Reviewer {
    pub fn new(conn: Connection, node: String) -> Self {
        Self { conn, node, reviews: Semaphore::new(MAX_REVIEWS), remembered: Mutex::default() }
    }

    /// Succeeds if the token's user may `get` one of the subresources.
    pub async fn authorize(&self, token: &str, subresources: &'static [&'static str]) -> Result<(), Error> {
        let key: Key = (Sha256::digest(token).into(), subresources);
        let remembered = || self.remembered.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((answer, _)) = remembered().get(&key).filter(|(_, until)| Instant::now() < *until) {
            return answer.clone();
        }
        let _permit = self.reviews.try_acquire().map_err(|_| Error::Busy)?;
        let answer = self.decide(token, subresources).await;
        let lifetime = match &answer {
            Ok(()) => REMEMBER_ALLOWED,
            Err(Error::Unauthenticated | Error::Forbidden { .. }) => REMEMBER_REFUSED,
            Err(_) => return answer,
        };
        let (mut remembered, now) = (remembered(), Instant::now());
        // Refusals make room first, so that bad tokens cannot displace a scraper's.
        if remembered.len() >= MAX_REMEMBERED {
            remembered.retain(|_, (answer, until)| answer.is_ok() && now < *until);
        }
        if remembered.len() < MAX_REMEMBERED {
            remembered.insert(key, (answer.clone(), now + lifetime));
        }
        answer
    }

    async fn decide(&self, token: &str, subresources: &'static [&'static str]) -> Result<(), Error> {
        let status = self.review("TokenReview", json!({"token": token})).await?;
        if status["authenticated"] != true {
            return Err(Error::Unauthenticated);
        }
        let user = &status["user"];
        for subresource in subresources {
            let access = json!({"verb": "get", "resource": "nodes", "subresource": subresource, "name": self.node});
            let spec = json!({"user": user["username"], "groups": user["groups"], "resourceAttributes": access});
            if self.review("SubjectAccessReview", spec).await?["allowed"] == true {
                return Ok(());
            }
        }
        let user = user["username"].as_str().unwrap_or_default().to_owned();
        Err(Error::Forbidden { user, subresource: subresources.first().copied().unwrap_or_default() })
    }

    /// The status of a review.
    async fn review(&self, kind: &str, spec: Value) -> Result<Value, Error> {
        let json = json!({"spec": spec}).to_string().into();
        let request = ReviewRequest { kind: kind.to_owned(), namespace: String::new(), json };
        let call = self.conn.call(|channel| async { AccessClient::new(channel).review(request.clone()).await });
        let reply = call.await.map_err(|status| Error::Review(status.code().description().to_owned()))?;
        let mut object: Value = serde_json::from_slice(&reply.get_ref().json).unwrap_or_default();
        Ok(object.get_mut("status").map(Value::take).unwrap_or_default())
    }
}
