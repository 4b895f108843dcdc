//! A quick test that rules out most of the history for a watcher.
//!
//! Every node has several watches, and each reads the whole shared history. Comparing hashes that lie next to each
//! other is much cheaper than following each event to its objects. Hashes can collide, so the exact filter still runs.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::WatchFilter;
use super::history::Event;

const NODE_FIELD: &str = "spec.nodeName";

fn hash(text: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

/// Hashes of an event's kind, and of the node of its old and new version.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tag {
    kind: u64,
    nodes: [Option<u64>; 2],
}

impl Tag {
    pub(super) fn of(event: &Event) -> Self {
        let nodes = [&event.old, &event.new]
            .map(|version| Some(hash(version.as_ref()?.object.index.field(NODE_FIELD).unwrap_or_default())));
        Self { kind: hash(event.key().map_or("", |key| &key.kind)), nodes }
    }
}

/// The kinds that a watcher wants, each on one node or on any. Empty: everything.
#[derive(Debug)]
pub(super) struct TagFilter(Vec<(u64, Option<u64>)>);

impl TagFilter {
    pub(super) fn of(filter: &WatchFilter) -> Self {
        let node = filter.field.as_ref().filter(|(field, _)| field == NODE_FIELD).map(|(_, node)| hash(node));
        Self(filter.kinds.iter().map(|kind| (hash(&kind.kind), node)).collect())
    }

    /// Rules out the objects of `kind` on other nodes.
    pub(super) fn restrict(&mut self, kind: &str, node: &str) {
        let kind = hash(kind);
        self.0.iter_mut().filter(|wanted| wanted.0 == kind).for_each(|wanted| wanted.1 = Some(hash(node)));
    }

    pub(super) fn may_match(&self, tag: &Tag) -> bool {
        let wants =
            |(kind, node): &(u64, Option<u64>)| *kind == tag.kind && (node.is_none() || tag.nodes.contains(node));
        self.0.is_empty() || self.0.iter().any(wants)
    }
}
