//! Converts the pending objects of a watch by their definition's webhook, a batch at a time.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::task::JoinHandle;
use trellis_store::Versioned;

use super::{Pending, WatchStream, sight_of};
use crate::ops::ApiError;

/// Pending items whose objects are converted together.
const BATCH: usize = 500;

/// A task, so that a cancelled or slow reader neither repeats the call nor holds up other readers of the kind.
pub(super) type Task = JoinHandle<Result<Vec<Arc<Versioned>>, ApiError>>;

fn objects(pending: &mut Pending) -> impl Iterator<Item = &mut Arc<Versioned>> {
    let both = match pending {
        Pending::Existing(object) => [Some(object), None],
        Pending::Change(event) => [event.old.as_mut(), event.new.as_mut()],
        Pending::Provisional(..) | Pending::Bookmark(_) => [None, None],
    };
    both.into_iter().flatten()
}

impl WatchStream {
    /// Takes the first pending item once its objects are in the watched version. Safe to cancel.
    pub(super) async fn next_pending(&mut self) -> Result<Option<Pending>, ApiError> {
        if self.converting.is_none() && self.sights.iter().any(|sight| sight.target.kind.is_custom()) {
            self.converting = self.start_conversion();
        }
        if let Some(task) = &mut self.converting {
            let result = task.await;
            self.converting = None;
            let converted =
                result.map_err(|error| ApiError::Internal(format!("cannot convert objects: {error}")))??;
            let by_revision: HashMap<u64, _> = converted.into_iter().map(|object| (object.revision, object)).collect();
            for object in self.pending.iter_mut().take(BATCH).flat_map(objects) {
                if let Some(converted) = by_revision.get(&object.revision) {
                    *object = Arc::clone(converted);
                }
            }
        }
        Ok(self.pending.pop_front())
    }

    fn start_conversion(&mut self) -> Option<Task> {
        let (ops, sights) = (&self.ops, &self.sights);
        let kind_of = |object: &Versioned| sight_of(sights, &object.key).map(|sight| sight.target.kind);
        let kind = objects(self.pending.front_mut()?)
            .find_map(|object| kind_of(object).filter(|kind| ops.context().needs_conversion(*kind, object)))?;
        let all = self.pending.iter_mut().take(BATCH).flat_map(objects);
        let mut batch: Vec<_> = all.filter(|object| kind_of(object) == Some(kind)).map(|o| Arc::clone(o)).collect();
        let ops = ops.clone();
        Some(tokio::spawn(async move { ops.context().convert_all(kind, &mut batch).await.map(|()| batch) }))
    }
}
