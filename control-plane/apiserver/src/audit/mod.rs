//! The audit log: one line of JSON for each stage of each request that the policy selects.
//!
//! A transport begins an [`Entry`] for each request, and for each write of a gRPC stream, and serves it inside
//! [`scope`]. The code that learns something about the request reports it with the functions of this module, which do
//! nothing outside a scope. The bodies of Secrets and tokens are never logged, whatever the policy says.

mod event;
mod log;
mod policy;

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::json;
use tokio::task::futures::TaskLocalFuture;
use trellis_model::rbac::Access;
use trellis_proto::monitoring::Metrics;

pub use event::{Attributes, ObjectRef, Outcome};
pub use log::LogOptions;
pub use policy::{Policy, PolicyError};

use crate::auth::Caller;
use crate::deletion::{DeleteArgs, delete_options};
use event::Record;
use policy::{Level, Stage};

const FLUSH_POLL: Duration = Duration::from_millis(5);

tokio::task_local! {
    static CURRENT: Option<Entry>;
}

/// A policy and its log; cheap to clone.
#[derive(Debug, Clone)]
pub struct Auditor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    policy: Policy,
    log: log::Log,
}

/// Where a request came from.
#[derive(Debug, Clone, Default)]
pub struct Source {
    /// The connection's peer; `None` on the unix socket.
    pub ip: Option<IpAddr>,
    /// What the client says about itself.
    pub user_agent: String,
}

impl Auditor {
    /// Opens the log.
    ///
    /// # Errors
    /// The file cannot be opened, or its thread cannot be started.
    pub fn open(policy: Policy, options: LogOptions) -> std::io::Result<Self> {
        Ok(Self(Arc::new(Shared { policy, log: log::Log::open(options)? })))
    }

    /// The entry of a request that has just arrived.
    pub fn begin(&self, source: Source, request: Attributes) -> Entry {
        Entry(Arc::new(Mutex::new(Record::new(self.clone(), source, request))))
    }

    /// The entry of something that the member does by itself, in the name of `caller`.
    pub fn begin_internal(&self, caller: &Caller, request: Attributes) -> Entry {
        let entry = self.begin(Source::default(), request);
        entry.record().user = Some(caller.user_info());
        entry
    }

    /// Returns when no event waits for the disk.
    pub async fn flush(&self) {
        while !self.0.log.is_idle() {
            tokio::time::sleep(FLUSH_POLL).await;
        }
    }

    /// Adds the log's counters to a scrape.
    pub fn collect(&self, metrics: &mut Metrics) {
        let counters = &self.0.log.counters;
        metrics.counter("apiserver_audit_event", "Audit events written", counters.written.load(Ordering::Relaxed));
        metrics.counter("apiserver_audit_error", "Audit events dropped", counters.dropped.load(Ordering::Relaxed));
    }
}

/// One request in the log. It is complete after [`Entry::complete`], or when its last clone is dropped.
#[derive(Clone)]
pub struct Entry(Arc<Mutex<Record>>);

impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Entry").finish_non_exhaustive()
    }
}

impl Entry {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The `auditID` of its events.
    pub fn id(&self) -> String {
        self.record().id.clone()
    }

    /// The entry of one message in this request's stream, from the same user and source.
    #[must_use]
    pub fn child(&self) -> Self {
        let parent = self.record();
        let mut record = Record::new(parent.auditor.clone(), parent.source.clone(), parent.request.clone());
        (record.user, record.impersonated) = (parent.user.clone(), parent.impersonated.clone());
        Self(Arc::new(Mutex::new(record)))
    }

    /// Whether the request lasts as long as its client wants.
    pub fn is_long_running(&self) -> bool {
        let request = &self.record().request;
        let is_stream = |object: &ObjectRef| {
            object.api_group.is_empty()
                && matches!(&*object.subresource, "log" | "exec" | "attach" | "portforward" | "proxy")
        };
        request.verb == "watch" || request.object.as_ref().is_some_and(is_stream)
    }

    /// Logs that a watch or stream has begun.
    pub fn response_started(&self, outcome: Outcome) {
        let mut record = self.record();
        record.start();
        record.set_outcome(outcome);
        record.log(Stage::ResponseStarted);
    }

    /// Logs the end of the request.
    pub fn complete(&self, outcome: Outcome) {
        let mut record = self.record();
        record.set_outcome(outcome);
        record.complete();
    }
}

/// Runs `request` with `entry` as the current entry.
pub fn scope<F: Future>(entry: Option<Entry>, request: F) -> TaskLocalFuture<Option<Entry>, F> {
    CURRENT.scope(entry, request)
}

/// The entry of the request that this task is serving, if the member has an audit log.
pub fn current() -> Option<Entry> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}

fn update(change: impl FnOnce(&mut Record)) {
    if let Some(entry) = current() {
        change(&mut entry.record());
    }
}

pub(crate) fn authenticated(caller: &Caller) {
    update(|record| record.user = Some(caller.user_info()));
}

pub(crate) fn impersonating(caller: &Caller) {
    update(|record| record.impersonated = Some(caller.user_info()));
}

/// Applies the policy to the attributes that the entry began with.
pub fn start() {
    update(Record::start);
}

/// Applies the policy to `access`, unless it has been applied. The path of a gRPC call does not name its resource.
pub fn start_with(access: &Access<'_>, api_version: Option<&str>) {
    update(|record| {
        if let (true, Access::Resource(access)) = (record.is_undecided(), access) {
            access.verb.clone_into(&mut record.request.verb);
            let known = record.request.object.take().map(|object| object.api_version);
            record.request.object = Some(ObjectRef {
                resource: access.resource.to_owned(),
                namespace: access.namespace.to_owned(),
                name: access.name.to_owned(),
                api_group: access.group.to_owned(),
                api_version: api_version.map(str::to_owned).or(known).unwrap_or_default(),
                subresource: access.subresource.to_owned(),
            });
        }
        record.start();
    });
}

/// Replaces the query of the request's URI. Call it before the policy is applied, so that every stage has it.
pub fn set_query(query: impl FnOnce() -> String) {
    update(|record| {
        let (path, query) = (record.request.path(), query());
        record.request.uri = if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") };
    });
}

fn level() -> Level {
    current().map_or(Level::None, |entry| entry.record().level())
}

/// Whether the policy has selected the request.
pub fn is_logged() -> bool {
    level() > Level::None
}

/// Whether the policy asks for the response's body.
pub fn wants_response() -> bool {
    level() >= Level::RequestResponse
}

/// Reports the authorizer's reason for allowing the request; `None` if it refused.
pub fn decision(reason: Option<&str>) {
    annotate("authorization.k8s.io/decision", if reason.is_some() { "allow" } else { "forbid" });
    annotate("authorization.k8s.io/reason", reason.unwrap_or_default());
}

/// Reports the options of a delete or eviction as the body that a REST client sends.
pub fn deletion(args: &DeleteArgs) {
    update(|record| {
        let mut body = delete_options(args);
        body["apiVersion"] = "meta.k8s.io/v1".into();
        if let Some(pod) = record.request.object.as_ref().filter(|object| object.subresource == "eviction") {
            body = json!({"kind": "Eviction", "apiVersion": "policy/v1",
                "metadata": {"name": pod.name, "namespace": pod.namespace}, "deleteOptions": body});
        }
        record.set_request_body(body.to_string().as_bytes());
    });
}

/// Adds an annotation to the remaining events. The first value of a key stays.
pub fn annotate(key: &str, value: &str) {
    update(|record| record.annotate(key, value));
}

/// Reports the object or patch that the client sent.
pub fn request_body(body: &[u8]) {
    update(|record| record.set_request_body(body));
}

/// Reports the JSON of a successful response.
pub fn response_body(body: &[u8]) {
    update(|record| record.set_response_body(body));
}

/// Reports the `Status` of a failure.
pub fn failure(status: &[u8]) {
    update(|record| {
        if let Ok(outcome) = serde_json::from_slice(status) {
            record.set_outcome(outcome);
        }
    });
}
