//! The client of admission and conversion webhooks.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header;
use http_body_util::Full;
use tokio::sync::Semaphore;
use trellis_apiserver::admission::AlternateVersion;
use trellis_apiserver::ops::{Ops, WeakOps};
use trellis_apiserver::outbound::{CallError, Endpoint, Post, WebhookClient};

use crate::aggregation::{AggregatedWebhooks, Aggregator};
use crate::outbound::{Dialer, Error, Server, Trust, read_success, tls_config};

/// Concurrent calls to one webhook. Further ones wait, within their timeout.
const MAX_CALLS: usize = 128;
/// When a new webhook is first called, those that have been unused for this long are forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(300);

/// Lets `ops` call webhooks. Connections are made on the current runtime.
pub fn connect_webhooks(
    ops: &Ops,
    dialer: Dialer,
    aggregator: &Aggregator,
    alternate_versions: &'static [AlternateVersion],
) {
    let aggregated = AggregatedWebhooks::new(aggregator);
    let client = Webhooks { ops: ops.downgrade(), dialer, aggregated, known: Mutex::default() };
    ops.admission().set_transport(Arc::new(client), alternate_versions);
}

struct Webhooks {
    ops: WeakOps,
    dialer: Dialer,
    aggregated: AggregatedWebhooks,
    known: Mutex<HashMap<Endpoint, Arc<Webhook>>>,
}

/// Each URL has its own connections and limit, so one that hangs does not affect the other paths of its server.
struct Webhook {
    /// `None` behind an aggregated API, whose connections it shares.
    server: Option<Arc<Server>>,
    path: String,
    calls: Semaphore,
}

impl std::fmt::Debug for Webhooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Webhooks").finish_non_exhaustive()
    }
}

impl WebhookClient for Webhooks {
    fn post<'a>(&'a self, post: Post<'a>) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let webhook = self.webhook(post.endpoint)?;
            let _call = webhook.calls.acquire().await;
            let mut request = http::Request::post(format!("{}?timeout={}s", webhook.path, post.timeout.as_secs()))
                .header(header::CONTENT_TYPE, "application/json")
                .header(header::ACCEPT, "application/json")
                .header(header::USER_AGENT, "kube-apiserver-admission")
                .body(Full::new(post.body))
                .map_err(|error| CallError::Connection(error.into()))?;
            let server = match &webhook.server {
                Some(server) => Arc::clone(server),
                None => self.aggregated.route(&mut request)?,
            };
            let ops = self.ops.upgrade().ok_or_else(|| CallError::Connection("this member is stopping".into()))?;
            let response = server.send(&ops, request, true).await?;
            read_success(response, post.max_response_bytes).await
        })
    }
}

impl Webhooks {
    fn webhook(&self, endpoint: &Endpoint) -> Result<Arc<Webhook>, Error> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(webhook) = known.get(endpoint) {
            return Ok(Arc::clone(webhook));
        }
        let url = url::Url::parse(&endpoint.url).map_err(|error| Error::Address(error.to_string()))?;
        let tls = || tls_config(&Trust::bundle(&endpoint.ca_bundle), None);
        let server = match &endpoint.service {
            _ if AggregatedWebhooks::serves(&url) => None,
            Some(service) => Some(Server::of_service(&self.dialer, service.clone(), tls()?)?),
            None => Some(Server::of_url(&self.dialer, &url, tls()?)?),
        };
        let webhook = Arc::new(Webhook { server, path: url.path().to_owned(), calls: Semaphore::new(MAX_CALLS) });
        known.retain(|_, other| match &other.server {
            Some(server) => server.unused_for() < FORGET_AFTER,
            None => Arc::strong_count(other) > 1,
        });
        known.insert(endpoint.clone(), Arc::clone(&webhook));
        Ok(webhook)
    }
}
