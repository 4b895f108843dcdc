//! The ServiceAccount tokens of one Pod: requested before it starts and replaced before they expire.
//!
//! They are held as the keys of a Secret that exists only on this node, so that volumes project them, and the disk cache
//! encrypts and removes them, like any other Secret. A Pod never fails for want of a token: without the control plane it
//! gets the cached one, or none, and the file appears once a request succeeds.
use super::kept::{Id, Kept};
use crate::runtime::spec::env::RefKind;
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::core::v1::{Pod, Secret, ServiceAccountTokenProjection},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use trellis_client::node::request_token;
use trellis_model::service_account;
use trellis_proto::{client::Connection, patience::stretched};
use trellis_volume::tokens::lifetime;
pub use trellis_volume::tokens::{secret_key, secret_name};

/// How long a Pod's start waits for a token…
const WAIT: Duration = Duration::from_secs(10);
/// …if there is a cached one to fall back on.
const SHORT_WAIT: Duration = Duration::from_secs(2);
/// The pause after a failed renewal.
const RETRY: Duration = Duration::from_secs(10);
/// The longest sleep, so that a change of the clock or a suspend is noticed.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// Writing to disk waits this long, so that it does not slow the Pod's start.
const SAVE_AFTER: Duration = Duration::from_secs(1);
/// A token of another key is replaced at this age, because the member or the agent may be a moment behind a rotation.
const OTHER_KEY_SECONDS: i64 = 2;
const MAX_AGE_SECONDS: i64 = 24 * 3600;

/// Whether a volume of the Pod projects a token.
pub(crate) fn are_needed(pod: &Pod) -> bool {
    sources(pod).next().is_some()
}

fn sources(pod: &Pod) -> impl Iterator<Item = &ServiceAccountTokenProjection> {
    pod.spec.iter().flat_map(service_account::tokens_of)
}

#[derive(Clone, Deserialize, Serialize)]
struct Token {
    token: String,
    /// When it was received, in Unix seconds by this node's clock.
    received: i64,
}

impl Token {
    /// Seconds until it is replaced: after 80% of its lifetime or a day, as in Kubernetes.
    fn due_in(&self, lifetime: i64, now: i64) -> i64 {
        // After the clock was set back, its age is unknown.
        if now < self.received { 0 } else { (self.received + (lifetime / 5 * 4).min(MAX_AGE_SECONDS) - now).max(0) }
    }
}

/// See the module.
pub(crate) struct Tokens {
    conn: Connection,
    kept: Arc<Kept>,
    pod: Arc<Pod>,
    by_key: BTreeMap<String, Token>,
    /// See [`Tokens::require_header`].
    header: String,
    unsaved: bool,
    failed: bool,
}

impl std::fmt::Debug for Tokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tokens").field("keys", &self.by_key.keys()).finish_non_exhaustive()
    }
}

impl Tokens {
    /// The tokens that the disk cache has for the Pod.
    pub(crate) async fn cached(conn: Connection, kept: Arc<Kept>, pod: Arc<Pod>) -> Self {
        let mut tokens =
            Self { conn, kept, pod, by_key: BTreeMap::new(), header: String::new(), unsaved: false, failed: false };
        if are_needed(&tokens.pod) {
            let (kept, id) = (Arc::clone(&tokens.kept), tokens.id());
            match tokio::task::spawn_blocking(move || kept.load(&id)).await {
                Ok(Ok(Some(by_key))) => tokens.by_key = by_key,
                Ok(Err(error)) => tracing::error!(%error, "cannot use the cached ServiceAccount tokens"),
                Ok(Ok(None)) | Err(_) => {}
            }
        }
        tokens
    }

    fn id(&self) -> Id {
        (RefKind::Secret, self.pod.metadata.namespace.clone().unwrap_or_default(), secret_name(&self.pod))
    }

    /// The tokens, for volumes to project.
    pub fn secret(&self) -> Secret {
        let data = self.by_key.iter().map(|(key, token)| (key.clone(), ByteString(token.token.clone().into_bytes())));
        Secret { data: Some(data.collect()), ..Secret::default() }
    }

    fn due_in(&self, source: &ServiceAccountTokenProjection) -> i64 {
        let Some(token) = self.by_key.get(&secret_key(source)) else { return 0 };
        let now = Timestamp::now().as_second();
        let due_in = token.due_in(lifetime(source), now);
        if self.has_header(token) { due_in } else { due_in.min((token.received + OTHER_KEY_SECONDS - now).max(0)) }
    }

    fn has_header(&self, token: &Token) -> bool {
        token.token.starts_with(&self.header)
    }

    /// Makes every token due that another key has signed. An empty header accepts all.
    pub(crate) fn require_header(&mut self, header: &str) {
        header.clone_into(&mut self.header);
    }

    /// Whether no token has to be replaced because of its key.
    pub(crate) fn have_required_header(&self) -> bool {
        self.by_key.values().all(|token| self.has_header(token))
    }

    /// Requests the tokens that are missing or due, and waits a few seconds at most.
    ///
    /// # Errors
    /// Why one was not issued. The previous one stays.
    pub(crate) async fn renew(&mut self) -> Result<(), String> {
        let pod = Arc::clone(&self.pod);
        self.failed = true;
        for source in sources(&pod) {
            if self.due_in(source) == 0 {
                let key = secret_key(source);
                let wait = if self.by_key.contains_key(&key) { SHORT_WAIT } else { WAIT };
                let token = request_token(&self.conn, &pod, source, stretched(wait)).await;
                let token = token.map_err(|e| format!("cannot get a ServiceAccount token: {}", e.message()))?;
                self.by_key.insert(key, Token { token, received: Timestamp::now().as_second() });
                self.unsaved = true;
            }
        }
        self.failed = false;
        Ok(())
    }

    /// Caches new tokens, then waits until [`Tokens::renew`] should be called. Safe to cancel.
    pub(crate) async fn due(&mut self) {
        if self.unsaved {
            tokio::time::sleep(SAVE_AFTER).await;
            let (kept, id, by_key) = (Arc::clone(&self.kept), self.id(), self.by_key.clone());
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || kept.save_pinned(&id, &by_key)).await {
                tracing::error!(%error, "cannot cache a ServiceAccount token");
            }
            self.unsaved = false;
        }
        if std::mem::take(&mut self.failed) {
            tokio::time::sleep(RETRY).await;
        }
        loop {
            match sources(&self.pod).map(|source| self.due_in(source)).min() {
                None => std::future::pending().await,
                Some(0) => return,
                Some(seconds) => tokio::time::sleep(Duration::from_secs(seconds.unsigned_abs()).min(LOOK_EVERY)).await,
            }
        }
    }
}

#[cfg(test)]
#[path = "tokens_tests.rs"]
mod tests;
