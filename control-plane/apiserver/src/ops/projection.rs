//! The network projection: all that a netd may know of a Pod, and all that it needs of a Node.

mod node;

use std::borrow::Cow;
use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use trellis_model::Resource;
use trellis_store::{Versioned, splice_revision};

use super::ApiError;
use super::watch::{PolicyTerms, WatchKind};

// Read borrowing from the Pod's JSON and written back as it stood: nothing is parsed twice.
#[derive(Serialize, Deserialize)]
struct PodView<'a> {
    #[serde(rename = "apiVersion", borrow)]
    api_version: Cow<'a, str>,
    #[serde(borrow)]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    metadata: MetadataView<'a>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    spec: Option<SpecView<'a>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    status: Option<StatusView<'a>>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetadataView<'a> {
    #[serde(borrow)]
    name: Cow<'a, str>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    namespace: Option<Cow<'a, str>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    uid: Option<Cow<'a, str>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    labels: Option<&'a RawValue>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    owner_references: Option<&'a RawValue>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    deletion_timestamp: Option<Cow<'a, str>>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SpecView<'a> {
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    node_name: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host_network: Option<bool>,
    #[serde(borrow)]
    containers: Vec<ContainerView<'a>>,
    // Sidecars have ports as well.
    #[serde(borrow, default, skip_serializing_if = "Vec::is_empty")]
    init_containers: Vec<ContainerView<'a>>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerView<'a> {
    #[serde(borrow)]
    name: Cow<'a, str>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    restart_policy: Option<Cow<'a, str>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    ports: Option<&'a RawValue>,
}

#[derive(Serialize, Deserialize)]
struct StatusView<'a> {
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    phase: Option<Cow<'a, str>>,
    #[serde(rename = "podIP", borrow, skip_serializing_if = "Option::is_none")]
    pod_ip: Option<Cow<'a, str>>,
    #[serde(rename = "podIPs", borrow, skip_serializing_if = "Option::is_none")]
    pod_ips: Option<&'a RawValue>,
}

/// Projections kept, about 4 MB in all. Every netd's watch needs the old and the new version of each change, and in a
/// burst the watches are several batches of 512 changes apart.
const RECENT: usize = 8_192;

/// The network projections of the latest objects that were asked for, and the parsed policies that watches share.
#[derive(Debug, Default)]
pub(super) struct Projections {
    views: Recent<u64>,
    node_events: Recent<(WatchKind, u64)>,
    policies: Mutex<Policies>,
}

#[derive(Debug, Default)]
struct Policies {
    by_revision: HashMap<u64, Weak<PolicyTerms>>,
    sweep_at: usize,
}

/// The last [`RECENT`] values that were computed.
#[derive(Debug)]
struct Recent<K>(Mutex<Entries<K>>);

#[derive(Debug)]
struct Entries<K> {
    values: HashMap<K, Bytes>,
    order: VecDeque<K>,
}

impl<K> Default for Recent<K> {
    fn default() -> Self {
        Self(Mutex::new(Entries { values: HashMap::new(), order: VecDeque::new() }))
    }
}

impl<K: Copy + Eq + Hash> Recent<K> {
    fn get_or_insert(&self, key: K, compute: impl FnOnce() -> Result<Bytes, ApiError>) -> Result<Bytes, ApiError> {
        if let Some(known) = self.lock().values.get(&key) {
            return Ok(known.clone());
        }
        let value = compute()?;
        let mut entries = self.lock();
        if entries.values.insert(key, value.clone()).is_none() {
            entries.order.push_back(key);
        }
        if entries.order.len() > RECENT
            && let Some(oldest) = entries.order.pop_front()
        {
            entries.values.remove(&oldest);
        }
        Ok(value)
    }

    fn lock(&self) -> MutexGuard<'_, Entries<K>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Projections {
    /// The network projection of a stored Pod or Node, at `revision`.
    ///
    /// # Errors
    /// [`ApiError::Internal`] when what is stored cannot be decoded.
    pub(super) fn network(&self, stored: &Versioned, revision: u64) -> Result<Bytes, ApiError> {
        // The view begins as the object itself does.
        Ok(splice_revision(&self.of(stored)?, stored.object.splice_at, revision))
    }

    /// Whether two versions of an object differ in what a netd may see.
    ///
    /// # Errors
    /// Those of [`Projections::network`].
    pub(super) fn differ(&self, old: &Versioned, new: &Versioned) -> Result<bool, ApiError> {
        Ok(self.of(old)? != self.of(new)?)
    }

    /// No two versions of objects have the same revision.
    fn of(&self, stored: &Versioned) -> Result<Bytes, ApiError> {
        self.views.get_or_insert(stored.revision, || {
            let broken = |e: serde_json::Error| ApiError::Internal(format!("{}: {e}", stored.key));
            let view = if stored.key.kind == Resource::Node.name() {
                node::project(&stored.object.json)
            } else {
                serde_json::from_slice::<PodView<'_>>(&stored.object.json).and_then(|view| serde_json::to_vec(&view))
            };
            // The copy has no spare capacity.
            Ok(Bytes::copy_from_slice(&view.map_err(broken)?))
        })
    }

    /// The encoded watch event of a projected Node, which is the same for every netd.
    pub(super) fn node_event(
        &self,
        kind: WatchKind,
        revision: u64,
        encode: impl FnOnce() -> Result<Bytes, ApiError>,
    ) -> Result<Bytes, ApiError> {
        self.node_events.get_or_insert((kind, revision), encode)
    }

    /// The Pods that a stored NetworkPolicy mentions.
    pub(super) fn policy_terms(&self, policy: &Versioned) -> Arc<PolicyTerms> {
        let mut policies = self.policies.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(terms) = policies.by_revision.get(&policy.revision).and_then(Weak::upgrade) {
            return terms;
        }
        if policies.by_revision.len() >= policies.sweep_at {
            policies.by_revision.retain(|_, terms| terms.strong_count() > 0);
            policies.sweep_at = policies.by_revision.len() * 2;
        }
        let terms = Arc::new(PolicyTerms::of(policy));
        policies.by_revision.insert(policy.revision, Arc::downgrade(&terms));
        terms
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::{Value, json};
    use trellis_store::{Index, Key, Stored};

    #[test]
    fn nothing_but_the_network_shows() {
        let text = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"annotations":{"a":"secret"},"labels":{"app":"we\"b"},"name":"p","namespace":"d","uid":"u"},"spec":{"containers":[{"command":["secret"],"image":"i","name":"c","ports":[{"containerPort":80,"name":"http"}]}],"initContainers":[{"args":["secret"],"image":"i","name":"side","ports":[{"containerPort":90,"name":"metrics"}],"restartPolicy":"Always"}],"nodeName":"n1","volumes":[{"name":"secret"}]},"status":{"phase":"Running","podIP":"10.0.0.1","podIPs":[{"ip":"10.0.0.1"}],"hostIP":"secret"}}"#;
        let splice_at = u32::try_from(text.find("\"annotations\"").unwrap()).unwrap();
        let stored = Stored { json: text.into(), splice_at, index: Index::default(), sealed: false };
        let key = Key::new("", "Pod", "d", "p");
        let pod = Versioned { key, revision: 5, create_revision: 5, object: stored };
        let projections = Projections::default();
        let got: Value = serde_json::from_slice(&projections.network(&pod, 5).unwrap()).unwrap();
        let expected = json!({"apiVersion":"v1","kind":"Pod",
            "metadata":{"resourceVersion":"5","name":"p","namespace":"d","uid":"u","labels":{"app":"we\"b"}},
            "spec":{"nodeName":"n1","containers":[{"name":"c","ports":[{"containerPort":80,"name":"http"}]}],
                    "initContainers":[{"name":"side","restartPolicy":"Always","ports":[{"containerPort":90,"name":"metrics"}]}]},
            "status":{"phase":"Running","podIP":"10.0.0.1","podIPs":[{"ip":"10.0.0.1"}]}});
        assert_eq!(got, expected);
        let next = |revision: u64, from: &str, to: &str| {
            let json = text.replace(from, to).into();
            Versioned { revision, object: Stored { json, ..pod.object.clone() }, ..pod.clone() }
        };
        assert!(!projections.differ(&pod, &next(6, "\"hostIP\":\"secret\"", "\"hostIP\":\"other\"")).unwrap());
        assert!(projections.differ(&pod, &next(7, "Running", "Failed")).unwrap());
        for revision in 8..8 + RECENT as u64 {
            projections.network(&next(revision, "", ""), 5).unwrap();
        }
        let recent = projections.views.lock();
        assert_eq!((recent.values.len(), recent.order.len()), (RECENT, RECENT));
        let pod: k8s_openapi::api::core::v1::Pod = serde_json::from_value(got).unwrap();
        let seen = trellis_model::policy::PodView::from_pod(&pod);
        let port = |name| seen.port_named(name, trellis_model::policy::Protocol::Tcp);
        assert_eq!((port("http"), port("metrics")), (Some(80), Some(90)), "a policy finds both by name");
    }
}
