//! A watch that delivers its events in encoded batches.
//!
//! Every netd needs every Node, so N joins make N² events. Those are encoded once and shared, and a netd skips the
//! versions that a Node passes through while its watch pauses.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use trellis_model::Resource;

use super::{Visible, WatchItem, WatchKind, WatchStream};
use crate::ops::ApiError;

/// A batch ends with the event that reaches this size. Both ends of a stream keep a buffer for its largest message.
const BATCH_BYTES: usize = 16 << 10;
/// The most events that are searched for superseded versions at a time.
const WINDOW_EVENTS: usize = 512;

/// See [`WatchStream::into_batches`].
pub struct WatchBatches {
    watch: WatchStream,
    encode: fn(WatchItem) -> Bytes,
    /// Whether the client gets the network projection of Nodes.
    projects_nodes: bool,
    window: VecDeque<Visible>,
}

impl WatchStream {
    /// Watches share what `encode` returns, so all those of one member must pass the same function.
    pub fn into_batches(self, encode: fn(WatchItem) -> Bytes) -> WatchBatches {
        let projects_nodes = self.sights.iter().any(|sight| sight.network && sight.target.kind == Resource::Node);
        WatchBatches { watch: self, encode, projects_nodes, window: VecDeque::new() }
    }
}

impl WatchBatches {
    /// Waits for one event, and adds those that are ready. Safe to cancel.
    ///
    /// # Errors
    /// Those of [`WatchStream::next`].
    pub async fn next(&mut self) -> Result<Vec<Bytes>, ApiError> {
        if self.window.is_empty() {
            self.fill_window().await?;
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(event) = self.window.pop_front()
        {
            let encoded = self.encoded(&event)?;
            bytes += encoded.len();
            batch.push(encoded);
        }
        Ok(batch)
    }

    async fn fill_window(&mut self) -> Result<(), ApiError> {
        self.window.shrink_to_fit();
        let first = self.watch.next_visible().await?;
        self.window.push_back(first);
        while self.window.len() < WINDOW_EVENTS
            && let Some(pending) = self.watch.next_pending().await?
        {
            self.window.extend(self.watch.item(pending)?);
        }
        if self.projects_nodes {
            drop_superseded_nodes(&mut self.window);
        }
        Ok(())
    }

    fn encoded(&self, event: &Visible) -> Result<Bytes, ApiError> {
        let encode = || self.watch.render(event).map(self.encode);
        match event {
            Visible::Change(change) if self.projects_nodes && change.is_node() && change.resume_at.is_none() => {
                self.watch.ops.inner.projections.node_event(change.kind, change.revision, encode)
            }
            _ => encode(),
        }
    }
}

/// Any other event ends a run of Node changes, so the client has all earlier ones when it gets a Pod or a bookmark. A
/// client that resumes within a run still gets the later version.
fn drop_superseded_nodes(window: &mut VecDeque<Visible>) {
    let is_modification =
        |event: &Visible| matches!(event, Visible::Change(change) if change.kind == WatchKind::Modified);
    if !window.iter().any(is_modification) {
        return;
    }
    let mut next_change = HashMap::new();
    let mut superseded = Vec::with_capacity(window.len());
    for event in window.iter().rev() {
        let next = match event {
            Visible::Change(change) if change.is_node() => next_change.insert(&change.object.key.name, change.kind),
            _ => {
                next_change.clear();
                None
            }
        };
        superseded.push(next == Some(WatchKind::Modified));
    }
    window.retain(|_| superseded.pop() != Some(true));
}
