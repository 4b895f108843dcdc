//! The objects of kinds that no controller watches decoded. There may be very many, so a new leader loads them in a
//! second phase.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::Resource;
use trellis_store::{Event, Stored, Versioned};

use super::meta::{Meta, read_meta, sealed_meta};
use super::owners::OwnerGraph;
use super::{CacheError, Change};
use crate::ObjectKey;

/// When an Event last occurred, in Unix seconds, and its key.
pub type EventOrder = (i64, ObjectKey);

/// See the module.
#[derive(Debug, Default)]
pub struct MetadataCache {
    pub(super) owners: OwnerGraph,
    /// Events, oldest first. They are not in the owner graph.
    pub events: BTreeSet<EventOrder>,
    event_times: BTreeMap<ObjectKey, i64>,
    /// The custom kinds that have objects.
    pub(super) custom_kinds: BTreeSet<Resource>,
    /// The JSON of custom resources, which shares its memory with the store.
    pub(super) custom_json: BTreeMap<ObjectKey, Bytes>,
}

impl MetadataCache {
    /// The Events of a namespace.
    pub fn events_of<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a ObjectKey> {
        let from = ObjectKey::new(Resource::Event, namespace, "");
        self.event_times.range(from..).map(|(k, _)| k).take_while(move |k| *k.namespace == *namespace)
    }

    /// Applies one watch event.
    pub fn apply(&mut self, event: &Event) -> Result<(), CacheError> {
        let Some(key) = event.key().and_then(ObjectKey::from_store) else { return Ok(()) };
        self.put(key, event.new.as_deref()).map(drop)
    }

    /// Inserts or removes one object.
    pub fn put(&mut self, key: ObjectKey, version: Option<&Versioned>) -> Result<Change, CacheError> {
        let unreadable = |error: serde_json::Error| CacheError::new(&key, version.map_or(0, |v| v.revision), error);
        if key.kind == Resource::Event {
            let at = version.map(|v| last_occurred(&v.object)).transpose().map_err(unreadable)?;
            self.put_event(key.clone(), at);
            return Ok(Change { key, old_meta: None, new_meta: None, old: None, new: None });
        }
        let read = |v: &Versioned| {
            let read = if v.object.sealed { sealed_meta } else { read_meta };
            read(v.revision, &v.object).map(|meta| Arc::new(Meta { created: v.create_revision, ..meta }))
        };
        let new_meta = version.map(read).transpose().map_err(unreadable)?;
        let old_meta = self.owners.put(&key, new_meta.clone());
        if key.kind.is_custom() {
            match version {
                Some(version) => self.custom_json.insert(key.clone(), version.object.json.clone()),
                None => self.custom_json.remove(&key),
            };
            match self.owners.of_kind(key.kind).next() {
                Some(_) => self.custom_kinds.insert(key.kind),
                None => self.custom_kinds.remove(&key.kind),
            };
        }
        Ok(Change { key, old_meta, new_meta, old: None, new: None })
    }

    fn put_event(&mut self, key: ObjectKey, at: Option<i64>) {
        let old = match at {
            Some(at) => self.event_times.insert(key.clone(), at),
            None => self.event_times.remove(&key),
        };
        if let Some(old) = old {
            self.events.remove(&(old, key.clone()));
        }
        if let Some(at) = at {
            self.events.insert((at, key));
        }
    }
}

fn last_occurred(stored: &Stored) -> Result<i64, serde_json::Error> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Times {
        metadata: Made,
        last_timestamp: Option<Time>,
    }
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Made {
        creation_timestamp: Option<Time>,
    }
    let times: Times = serde_json::from_slice(&stored.json)?;
    Ok(times.last_timestamp.or(times.metadata.creation_timestamp).map_or(0, |t| t.0.as_second()))
}
