//! Lists that hold references to the stored objects, so that a list of any length can be sent piece by piece.

use std::sync::Arc;

use bytes::Bytes;
use trellis_model::Resource;
use trellis_store::{Key, RevisionError, Versioned};

use super::continue_token::Position;
use super::{ApiError, Ops, Sealer, Target, custom, now};
use crate::auth::{Caller, Verb};

/// Objects looked at in one hold of the store's lock.
const CHUNK: usize = 2_000;
/// How long the pages of one list may show an outdated revision, as in Kubernetes.
const TOKEN_LIFETIME_SECONDS: i64 = 300;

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

impl SelectArgs {
    /// A token that continues this list at the current revision, for a client whose own has expired.
    pub fn inconsistent_token(&self, kind: Resource) -> Option<String> {
        let last = Position::decode(kind, &self.continue_token).ok()?.last;
        Some(Position { revision: None, last, started: None, remaining: None }.encode())
    }
}

/// Objects of one revision, in key order.
#[derive(Debug)]
pub struct Selection {
    /// The revision of the whole list.
    pub revision: u64,
    /// Empty on the last page.
    pub continue_token: String,
    /// The number of objects on later pages. Unknown for a list with a selector, and `None` on the last page.
    pub remaining: Option<u64>,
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
        let token = Some(args.continue_token.as_str()).filter(|text| !text.is_empty());
        let from = token.map(|text| Position::decode(target.kind, text)).transpose()?;
        let mut at = from.as_ref().map_or(args.at_revision, |from| from.revision);
        let mut after = from.as_ref().map(|from| from.last.clone());
        let now = now().as_second();
        let started = from.as_ref().and_then(|from| from.started).unwrap_or(now);
        if now.saturating_sub(started) > TOKEN_LIFETIME_SECONDS && at != Some(self.store().revision()) {
            return Err(ApiError::Expired(format!("the continue token is older than {TOKEN_LIFETIME_SECONDS} s")));
        }
        let limit = if args.limit == 0 { usize::MAX } else { args.limit };
        let namespace = (!target.namespace.is_empty()).then_some(target.namespace.as_str());
        let mut objects: Vec<Arc<Versioned>> = Vec::new();
        loop {
            let wanted = if selectors.is_everything() { CHUNK.min(limit - objects.len()) } else { CHUNK };
            let from_start = at.is_none() && after.is_none();
            let mut page = match from_start.then(|| self.looked_up(target, &selectors)).flatten() {
                Some(page) => page,
                None => {
                    self.store().list(target.group_kind(), namespace, after.as_ref(), wanted, at).map_err(expired)?
                }
            };
            self.context().convert_all(target.kind, &mut page.items).await?;
            at = Some(page.revision);
            after = page.items.last().map(|object| object.key.clone());
            let mut matching = page.items.into_iter().filter(|o| selectors.matches(target.kind, o, self.sealer()));
            let missing = limit - objects.len();
            objects.extend(matching.by_ref().take(missing));
            if objects.len() == limit || !page.more {
                let last = objects.last().filter(|_| page.more || matching.next().is_some());
                // Objects are counted once, and the token carries the count from page to page.
                let remaining = match (last, from.and_then(|from| from.remaining)) {
                    (Some(_), Some(before)) => Some(before.saturating_sub(objects.len() as u64)),
                    (Some(last), None) if selectors.is_everything() => {
                        Some(self.count_after(target, &last.key, page.revision)?)
                    }
                    _ => None,
                };
                let (revision, started) = (Some(page.revision), Some(started));
                let next = last.map(|last| Position { revision, last: last.key.clone(), started, remaining });
                return Ok(Selection {
                    revision: page.revision,
                    continue_token: next.as_ref().map(Position::encode).unwrap_or_default(),
                    remaining,
                    objects,
                    kind: target.kind,
                    sealer: self.sealer().clone(),
                });
            }
        }
    }

    fn count_after(&self, target: &Target, last: &Key, revision: u64) -> Result<u64, ApiError> {
        let namespace = (!target.namespace.is_empty()).then_some(target.namespace.as_str());
        let (mut after, mut count) = (last.clone(), 0);
        loop {
            let page = self.store().list(target.group_kind(), namespace, Some(&after), CHUNK, Some(revision));
            let page = page.map_err(expired)?;
            count += page.items.len() as u64;
            match page.items.last() {
                Some(object) if page.more => after = object.key.clone(),
                _ => return Ok(count),
            }
        }
    }
}

/// After a read barrier, a revision from the future means that the cluster was restored; the client must list again.
fn expired(error: RevisionError) -> ApiError {
    ApiError::Expired(error.to_string())
}
