//! Object keys, decoded objects with their revision, and the clocks.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
pub use trellis_apiserver::queries::controller_of;
use trellis_model::{Resource, Typed};
use trellis_store::Key;

/// Identity of one object of a served kind. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ObjectKey {
    /// Its kind.
    pub kind: Resource,
    /// Empty for cluster-scoped kinds.
    pub namespace: Arc<str>,
    /// Its name.
    pub name: Arc<str>,
}

impl ObjectKey {
    /// A key from its parts.
    pub fn new(kind: Resource, namespace: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> Self {
        Self { kind, namespace: namespace.into(), name: name.into() }
    }

    /// The key of a stored object; `None` if its kind is neither registered nor custom.
    pub fn from_store(key: &Key) -> Option<Self> {
        let kind = Resource::of_stored(&key.group, &key.kind)?;
        Some(Self::new(kind, key.namespace.as_str(), key.name.as_str()))
    }

    /// The key of an object with this metadata.
    pub fn of(kind: Resource, meta: &ObjectMeta) -> Self {
        Self::new(kind, meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_ref() {
            "" => write!(f, "{} {}", self.kind, self.name),
            ns => write!(f, "{} {ns}/{}", self.kind, self.name),
        }
    }
}

/// The form in which the cache holds a kind: the decoded object, or a [`PodSummary`](super::PodSummary).
pub trait Cached: Send + Sync + 'static {
    /// The API type.
    type Object: Typed;
    /// The kind of [`Cached::Object`].
    const CACHED_KIND: Resource = <Self::Object as Typed>::RESOURCE;

    /// The object's metadata.
    fn object_meta(&self) -> &ObjectMeta;
    /// The whole object, to change and write.
    fn to_object(&self) -> Self::Object;
    /// The inverse of [`Cached::to_object`].
    fn from_object(object: Self::Object) -> Self;
}

impl<T: Typed> Cached for T {
    type Object = T;

    fn object_meta(&self) -> &ObjectMeta {
        self.meta()
    }

    fn to_object(&self) -> T {
        self.clone()
    }

    fn from_object(object: T) -> T {
        object
    }
}

/// One decoded version of an object.
#[derive(Debug, Clone, PartialEq)]
pub struct Item<T> {
    /// Its revision in the store.
    pub revision: u64,
    /// The object; its resourceVersion is not set.
    pub object: T,
}

impl<T: Cached> Item<T> {
    /// Its key.
    pub fn key(&self) -> ObjectKey {
        ObjectKey::of(T::CACHED_KIND, self.object.object_meta())
    }
    /// metadata.name.
    pub fn name(&self) -> &str {
        self.object.object_meta().name.as_deref().unwrap_or_default()
    }
    /// metadata.namespace.
    pub fn namespace(&self) -> &str {
        self.object.object_meta().namespace.as_deref().unwrap_or_default()
    }
    /// metadata.uid.
    pub fn uid(&self) -> &str {
        self.object.object_meta().uid.as_deref().unwrap_or_default()
    }
    /// Whether its deletion was asked for.
    pub fn deleting(&self) -> bool {
        self.object.object_meta().deletion_timestamp.is_some()
    }
    /// The reference of the controller that manages it.
    pub fn controller(&self) -> Option<&OwnerReference> {
        controller_of(self.object.object_meta())
    }
    /// The value of a label.
    pub fn label(&self, name: &str) -> Option<&str> {
        self.object.object_meta().labels.as_ref()?.get(name).map(String::as_str)
    }
}

/// A controller's owner reference to `kind`/`meta`.
pub fn controller_ref(kind: Resource, meta: &ObjectMeta) -> OwnerReference {
    OwnerReference {
        api_version: kind.api_version().to_owned(),
        kind: kind.name().to_owned(),
        name: meta.name.clone().unwrap_or_default(),
        uid: meta.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// The two clocks: durations are measured on `mono`; `wall` is only written into objects, and
/// read where Kubernetes' fields are wall times by definition.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Monotonic.
    pub mono: Instant,
    /// Of day.
    pub wall: Timestamp,
}

impl Now {
    /// Both clocks of this machine.
    pub fn read() -> Self {
        Self { mono: Instant::now(), wall: Timestamp::now() }
    }

    /// The wall time as objects carry it: whole seconds, as Kubernetes writes them.
    pub fn time(&self) -> Time {
        Time(Timestamp::from_second(self.wall.as_second()).unwrap_or(self.wall))
    }

    /// Time gone by since `then`; zero when that lies in the future.
    pub fn since(&self, then: &Time) -> std::time::Duration {
        std::time::Duration::try_from(self.wall.duration_since(then.0)).unwrap_or_default()
    }
}
