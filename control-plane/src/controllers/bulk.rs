//! The objects that controllers know by their metadata alone. There may be very many of them, and
//! only garbage collection, Namespaces that go, and the retention of Events ask for them: so a new
//! leader begins without, see [`Engine::without_bulk`](super::engine::Engine::without_bulk).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::Resource;

use super::cache::{Body, CacheError, Change};
use super::gc;
use super::meta::{Meta, read_meta, sealed_meta};
use super::object::ObjKey;
use super::records::Records;
use crate::store::{Event, Key, Stored};

/// When an Event object was told last, Unix seconds, and which it is.
pub type EventOrder = (i64, ObjKey);

/// See the module.
#[derive(Debug, Default)]
pub struct Bulk {
    pub(super) records: Records,
    /// Event objects, the oldest first.
    pub events: BTreeSet<EventOrder>,
    event_times: BTreeMap<ObjKey, i64>,
}

/// Whether objects of a kind are held here.
pub fn in_bulk(kind: Resource) -> bool {
    match kind {
        Resource::ConfigMap | Resource::Secret | Resource::NetworkPolicy | Resource::Event => true,
        Resource::Namespace | Resource::Node | Resource::Pod | Resource::ReplicaSet | Resource::Deployment => false,
    }
}

impl Bulk {
    /// The Events of a namespace. O(log n + answers).
    pub fn events_of<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a ObjKey> {
        let from = ObjKey::new(Resource::Event, namespace, "");
        self.event_times.range(from..).map(|(k, _)| k).take_while(move |k| *k.namespace == *namespace)
    }

    /// What garbage collection must look at, now that it knows all objects.
    pub fn unsettled(&self) -> Vec<Change> {
        let concerned = self.records.iter().filter(|(_, meta)| gc::concerns(meta));
        let change = |(key, meta): (&ObjKey, &Arc<Meta>)| Change {
            key: key.clone(),
            body: Body::Other,
            old_meta: None,
            new_meta: Some(meta.clone()),
        };
        concerned.map(change).collect()
    }

    /// Takes in one event of a watch. `Ok(None)`: nothing that garbage collection asks for.
    pub fn apply(&mut self, event: &Event) -> Result<Option<Change>, CacheError> {
        let Some(v) = event.latest() else { return Ok(None) };
        let Some(key) = key_of(&v.key) else { return Ok(None) };
        self.put(key, event.revision, event.new.as_ref().map(|v| &v.object))
    }

    /// Puts or removes one object.
    pub(super) fn put(
        &mut self,
        key: ObjKey,
        revision: u64,
        object: Option<&Stored>,
    ) -> Result<Option<Change>, CacheError> {
        let unreadable = |source| CacheError::new(&key, revision, source);
        if key.kind == Resource::Event {
            let at = object.map(told_at).transpose().map_err(unreadable)?;
            self.put_event(key, at);
            return Ok(None);
        }
        let new_meta = match object {
            Some(stored) if stored.sealed => Some(sealed_meta(revision, stored).map_err(unreadable)?),
            Some(stored) => Some(read_meta(revision, stored).map_err(unreadable)?),
            None => None,
        };
        let new_meta = new_meta.map(Arc::new);
        let old_meta = self.records.put(&key, new_meta.clone());
        Ok(Some(Change { key, body: Body::Other, old_meta, new_meta }))
    }

    fn put_event(&mut self, key: ObjKey, at: Option<i64>) {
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

/// The key of an object of a served kind.
pub(super) fn key_of(key: &Key) -> Option<ObjKey> {
    let kind = Resource::from_group_kind(&key.group, &key.kind).ok()?;
    Some(ObjKey::new(kind, key.namespace.as_str(), key.name.as_str()))
}

fn told_at(stored: &Stored) -> Result<i64, serde_json::Error> {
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
