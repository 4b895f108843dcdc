//! Verifying ID tokens with cached keys.
//!
//! Keys are fetched on demand: when none of them verifies a token, and when they are old, so that a withdrawn key stops
//! working. Anybody can send a token, so fetches are shared and spaced. A failed fetch keeps the keys.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::OwnedMutexGuard;

use crate::error::{InvalidToken, ProviderError, VerifyError};
use crate::keys::{KeySet, Signature};
use crate::provider::Issuer;
use crate::token::{Claims, UnverifiedToken, now_seconds};

#[derive(Clone, Copy)]
pub(crate) struct Timing {
    /// After this, a request waits for a fetch even if a cached key verifies its token.
    pub max_age: Duration,
    /// The least time between two fetches.
    pub interval: Duration,
    /// How long a failure is reported without another fetch.
    pub backoff: Duration,
}

impl Timing {
    pub const DEFAULT: Self =
        Self { max_age: Duration::from_secs(300), interval: Duration::from_secs(1), backoff: Duration::from_secs(10) };
}

#[derive(Clone)]
struct Fetch {
    started: Instant,
    ended: Instant,
    error: Option<ProviderError>,
}

#[derive(Clone, Default)]
struct Cache {
    keys: Arc<KeySet>,
    last: Option<Fetch>,
}

/// Verifies the tokens of one issuer. Clones share the keys.
#[derive(Clone)]
pub struct Verifier {
    issuer: Arc<Issuer>,
    timing: Timing,
    cache: Arc<Mutex<Cache>>,
    fetching: Arc<tokio::sync::Mutex<()>>,
}

impl Verifier {
    /// Does not contact the issuer.
    pub fn new(issuer: Issuer) -> Self {
        Self::with_timing(issuer, Timing::DEFAULT)
    }

    pub(crate) fn with_timing(issuer: Issuer, timing: Timing) -> Self {
        Self { issuer: Arc::new(issuer), timing, cache: Arc::default(), fetching: Arc::default() }
    }

    /// The issuer that it was created with.
    pub fn issuer(&self) -> &Issuer {
        &self.issuer
    }

    /// The claims of a token that the issuer has signed, and that is valid now for one of `audiences`.
    ///
    /// # Errors
    /// [`VerifyError::Unavailable`] if no cached key verifies the token and the keys cannot be fetched.
    pub async fn verify(&self, token: &UnverifiedToken, audiences: &[String]) -> Result<Claims, VerifyError> {
        let arrived = Instant::now();
        let claims = token.check_claims(&self.issuer.url, audiences, now_seconds())?;
        let signature = Signature::of(token)?;

        let Cache { keys, last } = self.cache().clone();
        if let Some(last) = last.filter(|last| last.ended.elapsed() < self.timing.max_age)
            && keys.verifies(&signature)
        {
            // During an outage, a request with a known key does not wait for the retry.
            if last.error.is_some()
                && let Ok(turn) = Arc::clone(&self.fetching).try_lock_owned()
            {
                tokio::spawn(self.clone().refresh(arrived, turn));
            }
            return Ok(claims);
        }

        let turn = Arc::clone(&self.fetching).lock_owned().await;
        // A task, so that a client cannot cancel the fetch that others wait for.
        drop(tokio::spawn(self.clone().refresh(arrived, turn)).await);
        let Cache { keys, last } = self.cache().clone();
        if keys.verifies(&signature) {
            return Ok(claims);
        }
        Err(last.and_then(|last| last.error).map_or(InvalidToken::Signature.into(), VerifyError::Unavailable))
    }

    /// Fetches the keys, unless a fetch has started after `since` or has just failed.
    async fn refresh(self, since: Instant, _turn: OwnedMutexGuard<()>) {
        let last = self.cache().last.clone();
        if let Some(last) = last {
            if last.started > since || (last.error.is_some() && last.ended.elapsed() < self.timing.backoff) {
                return;
            }
            tokio::time::sleep_until((last.started + self.timing.interval).into()).await;
        }
        let started = Instant::now();
        let fetched = KeySet::fetch(&self.issuer).await;
        if let Err(error) = &fetched {
            tracing::warn!(issuer = self.issuer.url, %error, "cannot fetch the keys of the OpenID Connect issuer");
        }
        let mut cache = self.cache();
        cache.last = Some(Fetch { started, ended: Instant::now(), error: fetched.as_ref().err().cloned() });
        if let Ok(keys) = fetched {
            cache.keys = Arc::new(keys);
        }
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
