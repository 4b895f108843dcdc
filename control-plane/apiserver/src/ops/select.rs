//! Lists that hold references to the stored objects, so that a list of any length can be sent piece by piece.

use std::sync::Arc;

use bytes::Bytes;
use trellis_model::Resource;
use trellis_store::{Key, RevisionError, Versioned};

use super::{ApiError, Ops, Sealer, Target, continue_token, custom};
use crate::auth::{Caller, Verb};

/// Objects looked at in one hold of the store's lock.
const CHUNK: usize = 2_000;

/// Which objects of a target to select.
#[derive(Debug, Clone, Default)]
pub struct SelectArgs {
    /// Kubernetes' label selector syntax.
    pub label_selector: String,
    /// Kubernetes' field selector syntax.
    pub field_selector: String,
    /// 0: all objects.
    pub limit: usize,
    /// From the previous page.
    pub continue_token: String,
    /// `None`: the local replica's current revision, or that of the token.
    pub at_revision: Option<u64>,
}

/// Objects of one revision, in key order.
#[derive(Debug)]
pub struct Selection {
    /// The revision of the whole list.
    pub revision: u64,
    /// Empty on the last page.
    pub continue_token: String,
    objects: Vec<Arc<Versioned>>,
    kind: Resource,
    sealer: Sealer,
}

impl Selection {
    /// The identities of the objects.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.objects.iter().map(|object| &object.key)
    }

    /// The JSON of one object with its resource version; `None` past the end.
    pub fn json(&self, index: usize) -> Option<Result<Bytes, ApiError>> {
        self.objects.get(index).map(|object| custom::json_as(self.kind, &self.sealer, object, object.revision))
    }
}

impl Ops {
    /// Like [`Ops::list`], but without a limit on the page. It reads the local replica: a caller that needs a
    /// linearizable list waits for a read barrier first.
    ///
    /// # Errors
    /// Those of [`Ops::list`].
    pub async fn select(&self, caller: &Caller, target: &Target, args: &SelectArgs) -> Result<Selection, ApiError> {
        let texts = (&*args.label_selector, &*args.field_selector, false);
        let (_, selectors, _) = self.selection(caller, Verb::List, target, texts)?;
        self.require_served(target.kind).await?;
        let (mut at, mut after) = match args.continue_token.as_str() {
            "" => (args.at_revision, None),
            text => continue_token::decode(target.kind, text).map(|(revision, key)| (Some(revision), Some(key)))?,
        };
        let limit = if args.limit == 0 { usize::MAX } else { args.limit };
        let namespace = (!target.namespace.is_empty()).then_some(target.namespace.as_str());
        let mut objects: Vec<Arc<Versioned>> = Vec::new();
        loop {
            let wanted = if selectors.is_everything() { CHUNK.min(limit - objects.len()) } else { CHUNK };
            let mut page = match at.is_none().then(|| self.looked_up(target, &selectors)).flatten() {
                Some(page) => page,
                None => {
                    self.store().list(target.group_kind(), namespace, after.as_ref(), wanted, at).map_err(expired)?
                }
            };
            self.convert_all(target.kind, &mut page.items).await?;
            at = Some(page.revision);
            after = page.items.last().map(|object| object.key.clone());
            let mut matching = page.items.into_iter().filter(|o| selectors.matches(target.kind, o, self.sealer()));
            let missing = limit - objects.len();
            objects.extend(matching.by_ref().take(missing));
            if objects.len() == limit || !page.more {
                let last = objects.last().filter(|_| page.more || matching.next().is_some());
                let continue_token = last.map(|o| continue_token::encode(page.revision, &o.key)).unwrap_or_default();
                return Ok(Selection {
                    revision: page.revision,
                    continue_token,
                    objects,
                    kind: target.kind,
                    sealer: self.sealer().clone(),
                });
            }
        }
    }
}

/// After a read barrier, a revision from the future means that the cluster was restored; the client must list again.
fn expired(error: RevisionError) -> ApiError {
    ApiError::Expired(error.to_string())
}
