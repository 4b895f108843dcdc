//! Reads and writes of one kind.

use std::time::Duration;

use futures::future::ready;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::{Request, Status};
use trellis_model::{AnyObject, Resource, Typed};
use trellis_proto::api::{
    ApplyOutcome, ApplyRequest, Consistency, CreateRequest, DeleteRequest, GetRequest, ListRequest, Object, ObjectKey,
    ObjectReply, PatchRequest, UpdateRequest, WatchRequest,
};
use trellis_proto::client::{Chan, Connection, request_id};
use trellis_proto::patience::stretched;

use crate::Error;
use crate::watcher::{Change, Detail, Event, Retry, changes, watcher};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

type Decode<K> = fn(&ObjectKey, Object) -> Result<K, Box<dyn std::error::Error>>;

/// The objects of one kind, in one Namespace or in all. A call tries every member until its timeout, and a write that
/// is sent twice happens once.
#[derive(Clone, Debug)]
#[must_use]
pub struct Api<K> {
    connection: Connection,
    key: ObjectKey,
    decode: Decode<K>,
    /// The selectors and the consistency.
    query: ListRequest,
    subresource: String,
    dry_run: bool,
    timeout: Duration,
}

/// All pages of a list.
#[derive(Debug)]
#[non_exhaustive]
pub struct List<K> {
    /// Sorted by Namespace and name.
    pub items: Vec<K>,
    /// The revision of which they are a snapshot.
    pub revision: u64,
}

/// How a whole object is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// Fails if the object exists.
    Create,
    /// Creates the object, or merges with it.
    Apply,
    /// Fails unless the object exists, in the resource version that it names.
    Replace,
}

/// The server's reply to a write.
#[derive(Debug)]
pub struct Written<K = Value> {
    /// The object as the server stored it.
    pub object: K,
    /// Whether it was created, changed or left as it was.
    pub outcome: ApplyOutcome,
    /// Unknown, deprecated and unsupported fields, which a person should see.
    pub warnings: Vec<String>,
}

/// The server's reply to a deletion.
#[derive(Debug)]
#[non_exhaustive]
pub struct Deleted<K = Value> {
    /// The object's last state.
    pub object: K,
    /// False while a grace period or a finalizer keeps the object.
    pub is_gone: bool,
}

/// How to delete.
#[derive(Clone, Debug, Default)]
pub struct Deletion {
    /// `None` for the object's own.
    pub grace_period_seconds: Option<i64>,
    /// Deletes only the object with this UID, unless it is empty.
    pub uid: String,
    /// Keeps the dependents.
    pub orphan: bool,
    /// Deletes the dependents first.
    pub foreground: bool,
    /// Only checks the request.
    pub dry_run: bool,
}

impl Deletion {
    /// The request for a deletion or an eviction, with a new request ID.
    pub fn request(&self, key: ObjectKey) -> DeleteRequest {
        let Self { grace_period_seconds, uid, orphan, foreground, dry_run } = self.clone();
        let (key, request_id) = (Some(key), request_id());
        DeleteRequest { key, grace_period_seconds, uid, revision: 0, request_id, dry_run, orphan, foreground }
    }
}

/// The key of an object of a built-in kind. A cluster-scoped kind ignores the Namespace.
pub fn key_of(kind: Resource, namespace: &str, name: &str) -> ObjectKey {
    let namespace = if kind.namespaced() { namespace } else { "" };
    ObjectKey { group: kind.group().into(), kind: kind.name().into(), namespace: namespace.into(), name: name.into() }
}

impl<K: Typed> Api<K> {
    /// The objects of one Namespace. An empty one means all.
    pub fn namespaced(connection: &Connection, namespace: &str) -> Self {
        Self::new(connection, key_of(K::RESOURCE, namespace, ""), |_, object| Ok(K::from_json(&object.json)?))
    }

    /// The objects of a cluster-scoped kind, or of all Namespaces.
    pub fn all(connection: &Connection) -> Self {
        Self::namespaced(connection, "")
    }

    /// See [`Write::Create`].
    pub async fn create(&self, object: &K) -> Result<Written<K>, Error> {
        self.write(Write::Create, object).await
    }

    /// Writes the whole object. [`Write::Replace`] drops the fields that are newer than `K`; a patch does not.
    pub async fn write(&self, how: Write, object: &K) -> Result<Written<K>, Error> {
        let object: AnyObject = object.clone().into();
        self.write_json(how, object.name(), object.encode()).await
    }
}

impl<K: DeserializeOwned> Api<K> {
    /// Any kind, as [`Value`] or as a type of the caller's. The group of a custom kind may be `GROUP/VERSION`.
    pub fn dynamic(connection: &Connection, key: ObjectKey) -> Self {
        Self::new(connection, key, |_, object| Ok(serde_json::from_slice(&object.json)?))
    }
}

impl Api<AnyObject> {
    /// A built-in kind that is known only at run time.
    pub fn any(connection: &Connection, kind: Resource, namespace: &str) -> Self {
        Self::new(connection, key_of(kind, namespace, ""), |key, object| {
            Ok(AnyObject::decode(Resource::from_group_kind(&key.group, &key.kind)?, &object.json)?)
        })
    }
}

impl Api<Object> {
    /// Any kind, not decoded.
    pub fn raw(connection: &Connection, key: ObjectKey) -> Self {
        Self::new(connection, key, |_, object| Ok(object))
    }
}

impl<K> Api<K> {
    fn new(connection: &Connection, key: ObjectKey, decode: Decode<K>) -> Self {
        let (connection, query, subresource) = (connection.clone(), ListRequest::default(), String::new());
        Self { connection, key, decode, query, subresource, dry_run: false, timeout: DEFAULT_TIMEOUT }
    }

    /// Narrows lists and watches by a selector such as `app=web,tier in (a,b)`.
    pub fn labels(mut self, selector: &str) -> Self {
        self.query.label_selector = selector.to_owned();
        self
    }

    /// Narrows lists and watches by a selector such as `spec.nodeName=n1`.
    pub fn fields(mut self, selector: &str) -> Self {
        self.query.field_selector = selector.to_owned();
        self
    }

    /// How fresh gets and lists must be. By default they see every acknowledged write.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.query.set_consistency(consistency);
        self
    }

    /// Sends patches and replacements to a subresource such as `status`.
    pub fn subresource(self, name: &str) -> Self {
        Self { subresource: name.to_owned(), ..self }
    }

    /// Has writes and patches checked, but not stored.
    pub fn dry_run(self, dry_run: bool) -> Self {
        Self { dry_run, ..self }
    }

    /// The limit for each call or page, in place of 10 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// One object.
    pub async fn get(&self, name: &str) -> Result<K, Error> {
        let request = GetRequest { key: Some(self.key(name)), consistency: self.query.consistency };
        let reply = self.call(name, |_| async { self.connection.resources().get(request.clone()).await }).await?;
        self.decode(reply.into_inner().object)
    }

    /// Like [`Api::get`], with `None` for an object that does not exist.
    pub async fn get_opt(&self, name: &str) -> Result<Option<K>, Error> {
        match self.get(name).await {
            Err(Error::NotFound(_)) => Ok(None),
            found => found.map(Some),
        }
    }

    /// All objects that the selectors match.
    pub async fn list(&self) -> Result<List<K>, Error> {
        let fetch = |request| async move {
            let page = self.connection.resources().list(request).await?.into_inner();
            let items = page.items.into_iter().map(|object| self.decode(Some(object)));
            Ok((items.collect::<Result<_, _>>()?, page.revision, page.continue_token))
        };
        self.pages(fetch).await
    }

    /// Like [`Api::list`], through a call that returns one page's items, revision and continue token.
    pub async fn pages<T, F>(&self, fetch: impl Fn(ListRequest) -> F) -> Result<List<T>, Error>
    where
        F: Future<Output = Result<(Vec<T>, u64, String), Status>>,
    {
        let (mut request, mut items) = (ListRequest { key: Some(self.key("")), ..self.query.clone() }, Vec::new());
        loop {
            let (page, revision, token) = self.call("", |_| fetch(request.clone())).await?;
            items.extend(page);
            if token.is_empty() {
                return Ok(List { items, revision });
            }
            request.continue_token = token;
        }
    }

    /// Writes a whole object that is JSON already. Concurrent writes share one stream.
    pub async fn write_json(&self, how: Write, name: &str, json: Vec<u8>) -> Result<Written<K>, Error> {
        let (key, dry_run) = (Some(self.key(name)), self.dry_run);
        let request = CreateRequest { key, json: json.into(), request_id: request_id(), dry_run };
        let send = |chan: Chan| async {
            let (CreateRequest { key, json, request_id, .. }, subresource) =
                (request.clone(), self.subresource.clone());
            match how {
                Write::Create => chan.create(CreateRequest { key, json, request_id, dry_run }).await,
                Write::Apply => chan.apply(ApplyRequest { key, json, request_id, dry_run }).await,
                Write::Replace => chan.update(UpdateRequest { key, json, subresource, request_id, dry_run }).await,
            }
        };
        self.written(self.call(name, send).await?)
    }

    /// Applies a JSON merge patch.
    pub async fn patch(&self, name: &str, patch: &Value) -> Result<Written<K>, Error> {
        let (key, subresource, merge_patch) =
            (Some(self.key(name)), self.subresource.clone(), patch.to_string().into());
        let request = PatchRequest { key, merge_patch, subresource, request_id: request_id(), dry_run: self.dry_run };
        self.written(self.call(name, |chan| chan.patch(request.clone())).await?)
    }

    /// Deletes an object, without waiting until it is gone.
    pub async fn remove(&self, name: &str, how: &Deletion) -> Result<Deleted<K>, Error> {
        let mut request = how.request(self.key(name));
        request.dry_run |= self.dry_run;
        let reply = self.call(name, |chan| chan.delete(request.clone())).await?;
        Ok(Deleted { is_gone: reply.removed, object: self.decode(reply.object)? })
    }

    /// Lists the objects, and then follows them. The stream ends after any error except [`Error::Json`].
    pub fn watch(&self, retry: Retry) -> BoxStream<'static, Result<Event<K>, Error>>
    where
        K: Send + 'static,
    {
        let decode = self.decoder();
        let updates = watcher(&self.connection, Request::new(self.watch_request()), retry);
        updates
            .try_filter_map(move |update| ready(update.event.map(|event| event.try_map(&decode)).transpose()))
            .boxed()
    }

    /// The changes after a revision, such as a [`List`]'s, each once and in order. Unlike [`Api::watch`] it never lists
    /// again, so a compaction ends it with [`Error::Expired`]. It retries as [`Retry::Briefly`] does.
    pub fn changes(&self, revision: u64, detail: Detail) -> BoxStream<'static, Result<Change<K>, Error>>
    where
        K: Send + 'static,
    {
        self.changes_unless(revision, detail, || None)
    }

    /// Like [`Api::changes`], but fails instead of connecting to a member if `obstacle` returns a reason not to.
    pub fn changes_unless(
        &self,
        revision: u64,
        detail: Detail,
        obstacle: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> BoxStream<'static, Result<Change<K>, Error>>
    where
        K: Send + 'static,
    {
        let decode = self.decoder();
        let request = WatchRequest { from_revision: revision, ..self.watch_request() };
        let decoded = move |Change { event, object, cells }| Ok(Change { event, object: decode(object)?, cells });
        changes(&self.connection, request, detail, obstacle).map(move |change| change.and_then(&decoded)).boxed()
    }

    fn watch_request(&self) -> WatchRequest {
        let ListRequest { label_selector, field_selector, .. } = self.query.clone();
        WatchRequest { key: Some(self.key.clone()), label_selector, field_selector, ..Default::default() }
    }

    fn decoder(&self) -> impl Fn(Object) -> Result<K, Error> + use<K> {
        let key = self.key.clone();
        let decode = self.decode;
        move |object| decode(&key, object).map_err(|why| Error::json(&key, why))
    }

    fn key(&self, name: &str) -> ObjectKey {
        ObjectKey { name: name.to_owned(), ..self.key.clone() }
    }

    async fn call<T, F>(&self, name: &str, attempt: impl FnMut(Chan) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let reply = self.connection.call_within(stretched(self.timeout), attempt).await;
        reply.map_err(|status| Error::new(&self.key(name), status))
    }

    fn decode(&self, object: Option<Object>) -> Result<K, Error> {
        (self.decode)(&self.key, object.unwrap_or_default()).map_err(|why| Error::json(&self.key, why))
    }

    fn written(&self, reply: ObjectReply) -> Result<Written<K>, Error> {
        Ok(Written { outcome: reply.outcome(), object: self.decode(reply.object)?, warnings: reply.warnings })
    }
}
