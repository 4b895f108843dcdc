//! Reads and writes of one kind.

mod writes;

use std::time::Duration;

use futures::future::ready;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;
use tonic::{Request, Status};
use trellis_model::{AnyObject, Resource, Typed};
use trellis_proto::api::{Consistency, GetRequest, ListRequest, Object, ObjectKey, WatchRequest};
use trellis_proto::client::{Chan, Connection};
use trellis_proto::patience::stretched;

use crate::Error;
use crate::watcher::{Change, Detail, Event, Retry, changes, watcher};
pub use writes::{Deleted, Written};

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
}

impl<K: DeserializeOwned> Api<K> {
    /// Any kind, as [`serde_json::Value`] or as a type of the caller's. For a custom kind, the key's `group` is its
    /// `apiVersion`. An empty `namespace` means all. To create or replace objects, the type must also have the fields
    /// `apiVersion` and `kind`.
    ///
    /// Unlike [`Api::namespaced`], this does not link the decoders of all built-in kinds into the program.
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
        Self { connection: connection.clone(), key, decode, query: ListRequest::default(), timeout: DEFAULT_TIMEOUT }
    }

    /// Sets the label selector of lists and watches, such as `app=web,tier in (a,b)`.
    pub fn labels(mut self, selector: &str) -> Self {
        self.query.label_selector = selector.to_owned();
        self
    }

    /// Sets the field selector of lists and watches, such as `spec.nodeName=n1`.
    pub fn fields(mut self, selector: &str) -> Self {
        self.query.field_selector = selector.to_owned();
        self
    }

    /// How fresh gets and lists must be. By default they see every acknowledged write.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.query.set_consistency(consistency);
        self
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
}
