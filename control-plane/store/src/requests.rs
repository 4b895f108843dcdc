//! The memory of applied request ids: a retried command is answered, not applied again.
//!
//! Bounded by count and by logged time, both constants: forgetting decides outcomes, so every
//! member must forget at the same entry.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;

use hashbrown::HashTable;
use sha2::{Digest, Sha256};

/// Most remembered requests: thirteen seconds of 20,000 writes a second, for a client repeats a write for
/// ten; about 60 bytes each.
pub(crate) const MAX_REMEMBERED_REQUESTS: usize = 262_144;
/// How long one is remembered, in logged time: longer than any client's deadline.
pub(crate) const REQUEST_MEMORY_MILLIS: u64 = 120_000;

/// A step of the logged time beyond this is taken for another clock, not for time that went by: members' clocks may be
/// half an hour apart.
const LEAP_MILLIS: u64 = REQUEST_MEMORY_MILLIS / 2;

/// 128 bits of SHA-256: ids are the client's to choose, so the map must not grow with them.
pub(super) type RequestKey = u128;

/// What a request was answered with, one revision an operation. Nearly all have one, which needs no allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Revisions {
    /// Of one operation.
    One(u64),
    /// Of any other number.
    Many(Arc<[u64]>),
}

impl From<&[u64]> for Revisions {
    fn from(revisions: &[u64]) -> Self {
        match revisions {
            [one] => Self::One(*one),
            many => Self::Many(many.into()),
        }
    }
}

impl Deref for Revisions {
    type Target = [u64];

    fn deref(&self) -> &[u64] {
        match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::Many(many) => many,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Remembered {
    pub(super) key: RequestKey,
    pub(super) at_millis: u64,
    pub(super) revisions: Revisions,
}

/// Applied requests, oldest first.
#[derive(Debug, Default)]
pub(super) struct Requests {
    order: VecDeque<Remembered>,
    /// The number of the first in `order`; they are numbered as they came, beginning again after 2³².
    first: u32,
    /// The numbers by the key. Looked up only, never walked: its order decides nothing.
    by_key: HashTable<u32>,
}

/// A key is a digest: any part of it is a hash.
fn hash(key: RequestKey) -> u64 {
    (key >> 64) as u64
}

impl Requests {
    pub(super) fn key(id: &str) -> RequestKey {
        let digest = Sha256::digest(id.as_bytes());
        let mut first = [0; 16];
        first.copy_from_slice(&digest[..16]);
        u128::from_be_bytes(first)
    }

    pub(super) fn get(&self, key: RequestKey) -> Option<&Revisions> {
        let numbered = |number: u32| &self.order[number.wrapping_sub(self.first) as usize];
        let number = self.by_key.find(hash(key), |n| numbered(*n).key == key)?;
        Some(&numbered(*number).revisions)
    }

    /// Remembers a request that is not yet.
    pub(super) fn remember(&mut self, entry: Remembered) {
        let Self { order, first, by_key } = self;
        // As many as are remembered at once fit a number.
        let number = first.wrapping_add(order.len() as u32);
        let hashed = hash(entry.key);
        // One more than the limit must not double the ring, all of whose pages are used in time.
        if order.len() == MAX_REMEMBERED_REQUESTS {
            order.reserve_exact(1);
        }
        order.push_back(entry);
        by_key.insert_unique(hashed, number, |n| hash(order[n.wrapping_sub(*first) as usize].key));
    }

    /// The logged time goes on. A leap ages nothing: a client whose member died repeats its writes at another one, and
    /// that one's clock may be ahead.
    pub(super) fn age(&mut self, from_millis: u64, now_millis: u64) {
        let step = now_millis.saturating_sub(from_millis);
        if step > LEAP_MILLIS {
            self.order.iter_mut().for_each(|r| r.at_millis += step);
        }
        self.forget(now_millis);
    }

    /// Forgets what is too old at `now_millis` or too much.
    pub(super) fn forget(&mut self, now_millis: u64) {
        let oldest = now_millis.saturating_sub(REQUEST_MEMORY_MILLIS);
        while self.order.len() > MAX_REMEMBERED_REQUESTS || self.order.front().is_some_and(|r| r.at_millis < oldest) {
            if let Some(gone) = self.order.pop_front() {
                let first = self.first;
                if let Ok(entry) = self.by_key.find_entry(hash(gone.key), |n| *n == first) {
                    entry.remove();
                }
                self.first = first.wrapping_add(1);
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Remembered> {
        self.order.iter()
    }

    pub(super) fn len(&self) -> usize {
        self.order.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ring_does_not_outgrow_the_limit() {
        let mut requests = Requests::default();
        for number in 0..MAX_REMEMBERED_REQUESTS as u64 + 10 {
            let key = u128::from(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)) << 64;
            requests.remember(Remembered { key, at_millis: 0, revisions: Revisions::One(number) });
            requests.forget(0);
        }
        assert_eq!(requests.order.capacity(), MAX_REMEMBERED_REQUESTS + 1);
    }
}
