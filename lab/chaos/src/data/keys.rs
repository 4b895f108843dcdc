//! Divides a check's keys among the clients of a node.
//!
//! A client runs one operation at a time, and one on an unreachable shard takes the whole timeout. So each client keeps
//! to its own keys, and the shards that a node can still reach stay busy during a partition.

use std::collections::BTreeMap;

pub(super) struct Keys {
    count: u32,
    /// The keys of each shard. Empty unless the store is known to have several.
    shards: Vec<Vec<u32>>,
}

impl Keys {
    /// `owners` has a number for the server of each key, or is empty.
    pub fn new(count: u32, owners: &[usize]) -> Self {
        let mut shards: BTreeMap<usize, Vec<u32>> = BTreeMap::new();
        for (key, owner) in (0..count).zip(owners) {
            shards.entry(*owner).or_default().push(key);
        }
        Self { count, shards: if shards.len() > 1 { shards.into_values().collect() } else { Vec::new() } }
    }

    /// The keys of each client. There are more clients than `wanted` if a shard would otherwise have none.
    pub(crate) fn shares(&self, wanted: u32) -> Vec<Vec<u32>> {
        if !self.shards.is_empty() {
            return self.shards.iter().cycle().take(self.shards.len().max(wanted as usize)).cloned().collect();
        }
        let parts = wanted.min(self.count);
        (0..wanted).map(|client| (client % parts..self.count).step_by(parts as usize).collect()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_has_a_client_and_no_client_spans_shards() {
        assert_eq!(Keys::new(1, &[]).shares(2), [[0], [0]]);
        assert_eq!(Keys::new(3, &[0, 0, 0]).shares(2), [vec![0, 2], vec![1]]);
        let sharded = Keys::new(4, &[0, 1, 2, 1]);
        assert_eq!(sharded.shares(1), [vec![0], vec![1, 3], vec![2]]);
        assert_eq!(sharded.shares(4)[3], [0]);
    }
}
