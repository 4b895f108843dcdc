//! The webhooks of a stored configuration. Both kinds have the same fields, except for `reinvocationPolicy`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::Deserialize;
use trellis_model::k8s_openapi::api::admissionregistration::v1::{MatchCondition, MatchResources, RuleWithOperations};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::protocol::{Failure, ReviewVersion};
use crate::admission::Matcher;
use crate::admission::policy::WebhookConditions;
use crate::clock::now_millis;
use crate::outbound::Endpoint;
use trellis_store::Versioned;

const DEFAULT_TIMEOUT_SECONDS: u64 = 10;
const LOG_INTERVAL_MILLIS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Webhook {
    pub name: String,
    pub configuration: String,
    /// Unique among the mutators of a request.
    pub id: String,
    pub matcher: Matcher,
    pub endpoint: Endpoint,
    pub timeout: Duration,
    /// `None` if it accepts no version that is supported.
    pub review_version: Option<ReviewVersion>,
    pub fails_open: bool,
    pub has_side_effects: bool,
    pub reinvoke: bool,
    pub conditions: WebhookConditions,
    logged_at_millis: AtomicU64,
}

#[derive(Deserialize)]
struct Configuration {
    #[serde(default)]
    webhooks: Vec<Entry>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Entry {
    name: String,
    client_config: Endpoint,
    rules: Vec<RuleWithOperations>,
    match_policy: Option<String>,
    namespace_selector: Option<LabelSelector>,
    object_selector: Option<LabelSelector>,
    match_conditions: Vec<MatchCondition>,
    failure_policy: String,
    side_effects: String,
    reinvocation_policy: String,
    timeout_seconds: Option<u64>,
    admission_review_versions: Vec<String>,
}

pub(super) fn read(stored: &Versioned) -> Vec<Webhook> {
    match serde_json::from_slice::<Configuration>(&stored.object.json) {
        Ok(configuration) => configuration.webhooks.into_iter().map(|e| Webhook::new(&stored.key.name, e)).collect(),
        Err(error) => {
            tracing::error!(key = %stored.key, %error, "cannot decode a webhook configuration");
            Vec::new()
        }
    }
}

impl Webhook {
    fn new(configuration: &str, entry: Entry) -> Self {
        let selectors = MatchResources {
            match_policy: entry.match_policy,
            namespace_selector: entry.namespace_selector,
            object_selector: entry.object_selector,
            ..MatchResources::default()
        };
        Self {
            id: format!("webhook/{configuration}/{}", entry.name),
            name: entry.name,
            configuration: configuration.to_owned(),
            matcher: Matcher::of_webhook(entry.rules, &selectors),
            endpoint: entry.client_config,
            timeout: Duration::from_secs(entry.timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS)),
            review_version: entry.admission_review_versions.iter().find_map(|name| ReviewVersion::parse(name)),
            fails_open: entry.failure_policy == "Ignore",
            has_side_effects: !matches!(&*entry.side_effects, "None" | "NoneOnDryRun"),
            reinvoke: entry.reinvocation_policy == "IfNeeded",
            conditions: WebhookConditions::new(entry.match_conditions),
            logged_at_millis: AtomicU64::new(0),
        }
    }

    /// Logs a failure that no client hears of, at most once per interval.
    pub(crate) fn log_ignored(&self, failure: &Failure) {
        let now = now_millis();
        if now.abs_diff(self.logged_at_millis.load(Ordering::Relaxed)) >= LOG_INTERVAL_MILLIS {
            self.logged_at_millis.store(now, Ordering::Relaxed);
            tracing::warn!(webhook = self.name, %failure, "a webhook failed; its failurePolicy is Ignore");
        }
    }
}
