//! API aggregation: the extension API servers that APIServices register.
//!
//! Every member probes each of them and keeps its discovery document, so that discovery never waits for one. The leader
//! also writes the `Available` condition. The REST transport forwards the requests.

pub(crate) mod metrics;
mod namespaces;
mod probe;
mod registration;
mod webhooks;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
pub use registration::Registration;
use registration::Target;
use serde_json::Value;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use trellis_apiserver::auth::UserInfo;
use trellis_apiserver::cluster_config::ClusterConfig;
use trellis_apiserver::keys::front_proxy;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_base::reader::next_change;
use trellis_model::Resource;
use trellis_store::Derived;
use trellis_store::raft::Leadership;
pub(crate) use webhooks::AggregatedWebhooks;

use crate::outbound::{self, ClientCertificate, Dialer, Server};

/// When a server's client certificate and connections are replaced.
const RENEW_AFTER: Duration = Duration::from_secs(24 * 3600);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Kubernetes decodes the keys of a user's extra fields from header names.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The APIServices that have a Service, by name.
pub type Registrations = BTreeMap<String, Arc<Registration>>;

/// How often this member, as the leader, saw an existing APIService become unavailable, by name and reason.
pub type Outages = BTreeMap<(String, &'static str), u64>;

/// Cheap to clone.
#[derive(Clone)]
pub struct Aggregator(Arc<Inner>);

struct Inner {
    ops: Ops,
    dialer: Dialer,
    registrations: Derived<Registrations>,
    remotes: Mutex<HashMap<String, Remote>>,
    outages: Mutex<Outages>,
}

struct Remote {
    target: Target,
    server: Arc<Server>,
    created_at: Instant,
    /// Of the front-proxy CA that issued its client certificate.
    ca_revision: u64,
    documents: Option<Arc<Documents>>,
}

/// What a server said about itself in the last successful probe.
#[derive(Debug)]
pub struct Documents {
    /// The `resources` of its `APIResourceList`.
    pub resources: Vec<Value>,
    pub has_openapi_v3: bool,
}

impl Aggregator {
    pub fn new(ops: Ops, dialer: Dialer) -> Self {
        let registrations = Derived::new(ops.store().clone(), &[Resource::APIService], |lists| {
            let remote = lists.iter().flatten().filter_map(|stored| Registration::of(stored));
            remote.map(|registration| (registration.name.clone(), Arc::new(registration))).collect()
        });
        Self(Arc::new(Inner { ops, dialer, registrations, remotes: Mutex::default(), outages: Mutex::default() }))
    }

    pub fn registrations(&self) -> Arc<Registrations> {
        self.0.registrations.get()
    }

    /// The APIService that serves a group version. Costs nothing for the groups of built-in kinds.
    pub fn find(&self, group: &str, version: &str) -> Option<Arc<Registration>> {
        if !registration::can_be_remote(group) {
            return None;
        }
        let found = self.registrations().get(&format!("{version}.{group}")).cloned();
        found.filter(|registration| registration.group == group)
    }

    pub fn documents(&self, registration: &Registration) -> Option<Arc<Documents>> {
        self.remotes().get(&registration.name)?.documents.clone()
    }

    pub fn server(&self, registration: &Registration) -> Result<Arc<Server>, ApiError> {
        let mut remotes = self.remotes();
        let known = remotes.get(&registration.name);
        let ca_revision = front_proxy::revision(self.0.ops.store());
        let is_fresh = |remote: &Remote| remote.ca_revision == ca_revision && remote.created_at.elapsed() < RENEW_AFTER;
        if let Some(remote) = known.filter(|remote| remote.target == registration.target && is_fresh(remote)) {
            return Ok(Arc::clone(&remote.server));
        }
        let (documents, target) = (known.and_then(|remote| remote.documents.clone()), registration.target.clone());
        let issued = front_proxy::issue_client(&self.0.ops)?;
        let client = ClientCertificate { certificate: &issued.pem, key: &issued.key_pem };
        let server = outbound::tls_config(&target.trust, Some(client))
            .and_then(|tls| Server::of_service(&self.0.dialer, target.service.clone(), tls))
            .map_err(|error| ApiError::Unreachable(error.to_string()))?;
        let remote = Remote { target, server: Arc::clone(&server), created_at: Instant::now(), ca_revision, documents };
        remotes.insert(registration.name.clone(), remote);
        Ok(server)
    }

    pub fn outages(&self) -> Outages {
        self.lock_outages().clone()
    }

    fn lock_outages(&self) -> MutexGuard<'_, Outages> {
        self.0.outages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remotes(&self) -> MutexGuard<'_, HashMap<String, Remote>> {
        self.0.remotes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates the front-proxy CA, and then keeps one probe running for each APIService. Never returns.
    pub async fn run(self, leadership: watch::Receiver<Leadership>) {
        let (ops, kind) = (&self.0.ops, Resource::APIService);
        let store = ops.store();
        while ClusterConfig::read(store).is_none() || front_proxy::ensure(ops).await.is_err() {
            tokio::time::sleep(RETRY_AFTER).await;
        }
        let _emptying = AbortOnDropHandle::new(tokio::spawn(namespaces::run(self.clone(), leadership.clone())));
        let mut probes: HashMap<(String, u64), AbortOnDropHandle<()>> = HashMap::new();
        loop {
            let change = next_change(store, kind);
            let registrations = self.registrations();
            probes.retain(|(name, revision), _| registrations.get(name).is_some_and(|now| now.revision == *revision));
            self.remotes().retain(|name, _| registrations.contains_key(name));
            self.lock_outages().retain(|(name, _), _| registrations.contains_key(name));
            for registration in registrations.values() {
                probes.entry((registration.name.clone(), registration.revision)).or_insert_with(|| {
                    let probing = probe::run(self.clone(), Arc::clone(registration), leadership.clone());
                    AbortOnDropHandle::new(tokio::spawn(probing))
                });
            }
            change.await;
        }
    }
}

/// Names `user` in the headers, in place of any identity that a client has put there.
pub fn identify(headers: &mut HeaderMap, user: &UserInfo) -> Result<(), ApiError> {
    for name in headers.keys().filter(|name| name.as_str().starts_with("x-remote-")).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    let mut add = |name: &str, value: &str| {
        // HTTP drops the spaces around a value, which would turn it into another user's name.
        let value = HeaderValue::from_bytes(value.as_bytes()).ok().filter(|_| value.trim() == value);
        let (Ok(name), Some(value)) = (HeaderName::try_from(name), value) else {
            return Err(ApiError::BadRequest(format!("the user's identity cannot be sent in the header {name}")));
        };
        let added = headers.try_append(name, value);
        added.map(drop).map_err(|_| ApiError::BadRequest("the request has too many headers".into()))
    };
    add(front_proxy::USER_HEADER, &user.name)?;
    if !user.uid.is_empty() {
        add(front_proxy::UID_HEADER, &user.uid)?;
    }
    user.groups.iter().try_for_each(|group| add(front_proxy::GROUP_HEADER, group))?;
    for (key, values) in &user.extra {
        let name = format!("{}{}", front_proxy::EXTRA_HEADER_PREFIX, utf8_percent_encode(key, ESCAPED));
        values.iter().try_for_each(|value| add(&name, value))?;
    }
    Ok(())
}
