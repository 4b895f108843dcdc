//! How a controller declares the kinds that it reads.

use trellis_model::Resource;

use super::cache::{Index, Schema};
use super::{Cache, Cached, Change, Item, ObjectKey};

/// One kind that a controller reads. Every watch also delivers its changes to
/// [`Controller::observe`](super::Controller::observe).
///
/// The generic constructors make the cache hold `T` decoded; Pods are watched as [`PodSummary`](super::PodSummary).
/// Secrets are encrypted in the store and can only be watched as metadata.
pub struct Watch {
    /// `None`: every kind.
    pub(super) resource: Option<Resource>,
    /// `None`: only metadata is needed.
    pub(super) schema: Option<Schema>,
    pub(super) route: Route,
    /// Whether the controller waits for the kind's feature level.
    pub(super) required: bool,
}

type Mapper = Box<dyn Fn(&Change, &Cache) -> Vec<ObjectKey> + Send>;

/// Which keys a change enqueues.
pub(super) enum Route {
    None,
    Primary,
    Owner,
    Mapped(Mapper),
}

impl Watch {
    /// The kind that the controller manages: a change, including a deletion, enqueues the object's own key.
    pub fn primary<T: Cached>() -> Self {
        Self::typed(Schema::of::<T>(), Route::Primary)
    }

    /// A kind that it creates: a change enqueues the object's old and new controller, if of a primary kind.
    pub fn owned<T: Cached>() -> Self {
        Self::typed(Schema::of::<T>(), Route::Owner)
    }

    /// A change enqueues the keys that `map` returns for the old and for the new version.
    pub fn mapped<T: Cached>(map: fn(&Item<T>, &Cache) -> Vec<ObjectKey>) -> Self {
        let both =
            move |change: &Change, cache: &Cache| change.versions::<T>().flat_map(|item| map(item, cache)).collect();
        Self::typed(Schema::of::<T>(), Route::Mapped(Box::new(both)))
    }

    /// A change enqueues nothing by itself.
    pub fn observed<T: Cached>() -> Self {
        Self::typed(Schema::of::<T>(), Route::None)
    }

    /// Like [`Watch::observed`], and maintains `index` for [`Cache::indexed`].
    pub fn indexed<T: Cached>(index: &Index<T>) -> Self {
        Self::typed(Schema::indexed(index), Route::None)
    }

    /// Only the metadata of a kind. The controller starts later, after the second phase of the initial load.
    pub fn metadata(resource: Resource) -> Self {
        Self { resource: Some(resource), schema: None, route: Route::None, required: true }
    }

    /// The metadata of every kind, whatever the feature level. Existing objects are not replayed, because there may
    /// be very many: scan the cache in [`Controller::start`](super::Controller::start).
    pub fn all_metadata() -> Self {
        Self { resource: None, schema: None, route: Route::None, required: true }
    }

    /// Lets the controller start before the kind is served. Until then the cache holds none of its objects.
    #[must_use]
    pub fn optional(self) -> Self {
        Self { required: false, ..self }
    }

    fn typed(schema: Schema, route: Route) -> Self {
        Self { resource: Some(schema.resource), schema: Some(schema), route, required: true }
    }
}
