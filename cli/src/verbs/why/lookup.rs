//! Reads the objects, Events and logs that a diagnosis needs.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::Value;
use trellis_model::policy::{PodView, Protocol};
use trellis_proto::api::pods_client::PodsClient;
use trellis_proto::api::{LogsRequest, ProbeOutcome};

use super::cache::{Cache, Extent, Key, Objects, is_forbidden};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::columns;
use crate::session::{Query, Session, identity};
use crate::verbs::net::probe;

const TCP_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A Pod's own kernel refuses a closed port at once, and an open one usually stays silent.
const UDP_PROBE_TIMEOUT: Duration = Duration::from_millis(200);
const LOG_LINES: u32 = 5;
const MAX_LOG_LINE_CHARS: usize = 200;
/// The node may be down.
const LOG_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of asking for one object.
pub enum Found {
    Object(Value),
    Missing,
    /// The user may not read it.
    Hidden,
}

/// What a diagnosis has covered, for its report.
#[derive(Clone, Debug, Default)]
pub struct Checks {
    pub checked: Vec<String>,
    pub skipped: Vec<String>,
}

/// The state of one object's diagnosis.
pub struct Scope {
    cache: Arc<Cache>,
    checks: Mutex<Checks>,
    is_dependency: bool,
}

impl Scope {
    pub fn new(cache: Arc<Cache>) -> Self {
        Self { cache, checks: Mutex::default(), is_dependency: false }
    }
}

/// Names are looked up in the session's namespace.
#[derive(Clone, Copy)]
pub struct Lookup<'a>(pub &'a Session, &'a Scope);

fn push_new(notes: &mut Vec<String>, note: String) {
    if !notes.contains(&note) {
        notes.push(note);
    }
}

impl<'a> Lookup<'a> {
    pub fn new(session: &'a Session, scope: &'a Scope) -> Self {
        Self(session, scope)
    }

    /// The same diagnosis, in the namespace of another session.
    pub fn with(self, session: &'a Session) -> Self {
        Self(session, self.1)
    }

    /// For a Service that the object depends on. Its Pods' own dependencies are not followed, which ends cycles.
    pub fn dependency_scope(self) -> Scope {
        Scope { is_dependency: true, ..Scope::new(Arc::clone(&self.1.cache)) }
    }

    pub fn is_dependency(self) -> bool {
        self.1.is_dependency
    }

    pub fn is_survey(self) -> bool {
        self.1.cache.extent != Extent::Object
    }

    pub fn cache(self) -> &'a Cache {
        &self.1.cache
    }

    pub fn checks(self) -> MutexGuard<'a, Checks> {
        self.1.checks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a check. It is shown only if there are no findings, so it is worded as passed.
    pub fn checked(self, what: impl Into<String>) {
        push_new(&mut self.checks().checked, what.into());
    }

    pub fn skipped(self, what: impl Into<String>) {
        push_new(&mut self.checks().skipped, what.into());
    }

    fn hidden(self, kind: Kind) {
        self.skipped(format!("{}: you may not read them", kind.plural()));
    }

    /// All objects of a kind in the namespace; `None` if the user may not list them.
    pub async fn all(self, kind: Kind) -> Result<Option<Arc<Objects>>, CliError> {
        let listed = self.cached(kind).await?;
        if listed.is_none() {
            self.hidden(kind);
        }
        Ok(listed)
    }

    async fn cached(self, kind: Kind) -> Result<Option<Arc<Objects>>, CliError> {
        let namespace = self.0.namespace_for(kind, false).unwrap_or_default();
        let listed = self.1.cache.list(self.0, kind).await?;
        Ok(listed.map(|namespaces| namespaces.get(&namespace).cloned().unwrap_or_default()))
    }

    /// A survey reads one list instead of many objects, except of the kinds that are large or confidential.
    async fn in_bulk(self, kind: Kind) -> Result<Option<Arc<Objects>>, CliError> {
        if !self.is_survey() || kind == Kind::SECRET || kind == Kind::CONFIG_MAP {
            return Ok(None);
        }
        self.cached(kind).await
    }

    pub async fn get(self, kind: Kind, name: &str) -> Result<Found, CliError> {
        if let Some(objects) = self.in_bulk(kind).await? {
            return Ok(objects.named(name).cloned().map_or(Found::Missing, Found::Object));
        }
        match self.0.get(kind, &self.0.namespace, name).await {
            Ok(object) => Ok(Found::Object(object)),
            Err(error) if error.is_not_found() => Ok(Found::Missing),
            Err(error) if is_forbidden(&error) => {
                self.hidden(kind);
                Ok(Found::Hidden)
            }
            Err(error) => Err(error),
        }
    }

    /// The objects that have one of these owners. `labels` only narrows the request.
    pub async fn owned_by(self, kind: Kind, labels: &str, owners: &[Value]) -> Result<Vec<Value>, CliError> {
        if let Some(objects) = self.in_bulk(kind).await? {
            let keys = owners.iter().map(|owner| Key::OwnerUid(text(&owner["metadata"]["uid"]).to_owned()));
            return Ok(keys.flat_map(|key| objects.find(&key)).cloned().collect());
        }
        let mut objects = self.list(kind, labels).await?;
        objects.retain(|object| owners.iter().any(|owner| is_owned_by(object, owner)));
        Ok(objects)
    }

    pub async fn list(self, kind: Kind, labels: &str) -> Result<Vec<Value>, CliError> {
        let query = Query { namespace: self.0.namespace_for(kind, false), labels: labels.into(), ..Query::default() };
        Ok(self.0.list(kind, &query).await?.0)
    }

    /// `None` if the user may not make that query.
    pub async fn list_if_allowed(self, kind: Kind, query: &Query) -> Result<Option<Vec<Value>>, CliError> {
        match self.0.list(kind, query).await {
            Err(error) if is_forbidden(&error) => Ok(None),
            listed => Ok(Some(listed?.0)),
        }
    }

    /// The warning Events about an object, newest first.
    pub async fn warnings(self, object: &Value) -> Result<Vec<Value>, CliError> {
        let mut events: Vec<Value> = match self.in_bulk(Kind::EVENT).await? {
            Some(all) => {
                let key = Key::InvolvedUid(text(&object["metadata"]["uid"]).to_owned());
                all.find(&key).into_iter().cloned().collect()
            }
            None => self.events(object).await?,
        };
        events
            .retain(|event| event["type"] == "Warning" && event["involvedObject"]["uid"] == object["metadata"]["uid"]);
        events.sort_by_key(|event| std::cmp::Reverse(columns::last_seen(event)));
        Ok(events)
    }

    async fn events(self, object: &Value) -> Result<Vec<Value>, CliError> {
        let fields =
            format!("involvedObject.kind={},involvedObject.name={}", text(&object["kind"]), identity(object).1);
        let query = Query { namespace: Some(self.0.namespace.clone()), fields, ..Query::default() };
        let events = self.list_if_allowed(Kind::EVENT, &query).await?;
        if events.is_none() {
            self.hidden(Kind::EVENT);
        }
        Ok(events.unwrap_or_default())
    }

    /// Has a Pod send one packet; `None` if it cannot.
    pub async fn probe(self, pod: &PodView, address: IpAddr, to: (Protocol, u16)) -> Option<ProbeOutcome> {
        let _permit = self.1.cache.node_calls.acquire().await;
        let timeout = if to.0 == Protocol::Udp { UDP_PROBE_TIMEOUT } else { TCP_PROBE_TIMEOUT };
        let outcome = probe::send(self.0, pod, address, to, timeout).await;
        match &outcome {
            Err(error) if is_forbidden(error) => self.skipped("whether Pods listen: you may not exec in them"),
            Err(_) => self.skipped("whether some Pods listen: their node could not probe them"),
            Ok(_) => {}
        }
        outcome.ok()
    }

    /// A container's last lines; none if they cannot be read.
    pub async fn log_tail(self, pod: &Value, container: &str, previous: bool) -> Vec<String> {
        let _permit = self.1.cache.node_calls.acquire().await;
        let (namespace, name) = identity(pod);
        let (namespace, pod, container) = (namespace.to_owned(), name.to_owned(), container.to_owned());
        let request =
            LogsRequest { namespace, pod, container, previous, tail_lines: Some(LOG_LINES), ..Default::default() };
        let read = async {
            let open = |chan| {
                let request = request.clone();
                async move { PodsClient::new(chan).logs(request).await }
            };
            let (mut chunks, mut bytes) = (self.0.conn().ok()?.call(open).await.ok()?.into_inner(), Vec::new());
            while let Some(chunk) = chunks.message().await.ok()? {
                bytes.extend_from_slice(&chunk.data);
            }
            Some(bytes)
        };
        let bytes = tokio::time::timeout(LOG_TIMEOUT, read).await.ok().flatten().unwrap_or_default();
        String::from_utf8_lossy(&bytes).lines().map(|line| line.chars().take(MAX_LOG_LINE_CHARS).collect()).collect()
    }

    /// A command line for a fix, with the namespace unless it is the default one.
    pub fn command(self, rest: &str) -> String {
        match &*self.0.namespace {
            "default" => format!("`trellis {rest}`"),
            namespace => format!("`trellis -n {namespace} {rest}`"),
        }
    }
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn is_owned_by(object: &Value, owner: &Value) -> bool {
    items(&object["metadata"]["ownerReferences"]).any(|reference| reference["uid"] == owner["metadata"]["uid"])
}

pub fn items(list: &Value) -> impl Iterator<Item = &Value> + Clone {
    list.as_array().into_iter().flatten()
}

/// The message of the newest Event with one of these reasons.
pub fn message<'e>(events: &'e [Value], reasons: &[&str]) -> Option<&'e str> {
    events.iter().find(|event| reasons.contains(&text(&event["reason"]))).map(|event| text(&event["message"]).trim())
}

/// A Pod spec's init containers and containers.
pub fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    items(&spec["initContainers"]).chain(items(&spec["containers"]))
}

/// Up to ten names, or `none`.
pub fn some_of(names: impl IntoIterator<Item = impl Into<String>>) -> String {
    let names: Vec<String> = names.into_iter().map(Into::into).collect();
    match names.len() {
        0 => "none".to_owned(),
        1..=10 => names.join(", "),
        all => format!("{} and {} more", names[..10].join(", "), all - 10),
    }
}
