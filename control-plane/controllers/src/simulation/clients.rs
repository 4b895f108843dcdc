//! Writes that pass admission as an API client's do. [`Sim::edit`] is trusted and skips it.

use trellis_apiserver::ops::{ApiError, Backend, Change};
use trellis_model::{AnyObject, Subresource, Typed};

use super::{Sim, admission};
use crate::reconcile::{ObjectKey, Write, Written};

impl Sim {
    /// Replaces a part of the current version.
    pub fn request<T: Typed>(
        &mut self,
        key: &ObjectKey,
        part: Subresource,
        change: impl FnOnce(&mut T),
    ) -> Result<(), ApiError> {
        let (old, revision) = self.get(key).unwrap();
        let mut new = T::from_any(&old).unwrap().clone();
        change(&mut new);
        let admission = admission().with_plugins(self.backend.store().clone());
        let write = match admission.prepare_update(&old, new.into(), part)? {
            Change::None => return Ok(()),
            Change::Put(prepared) => Write::Update { object: prepared.object, revision },
            Change::Remove => Write::Delete { key: key.clone(), uid: String::new(), revision: Some(revision) },
        };
        assert!(matches!(self.commit(vec![write]), Written::Done(_)));
        Ok(())
    }

    /// Creates an object, unless admission refuses it or its name is taken.
    pub(crate) fn try_create(&mut self, object: impl Into<AnyObject>) -> Written {
        self.commit(vec![Write::Create(object.into())])
    }

    /// Deletes an object once its finalizers allow it.
    pub fn terminate(&mut self, key: &ObjectKey) {
        let Some((object, revision)) = self.get(key) else { return };
        if object.meta().deletion_timestamp.is_none() {
            self.commit(vec![Write::Terminate { key: key.clone(), revision, foreground: false }]);
        }
    }
}
