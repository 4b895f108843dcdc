//! Sets of completion indexes, written as `1,3-5,7`.

use std::fmt;
use std::str::FromStr;

/// A set of indexes. Its size is proportional to the number of gaps, not of indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes {
    /// Inclusive, ascending, and neither overlapping nor adjacent.
    ranges: Vec<(i32, i32)>,
}

impl Indexes {
    /// The number of indexes.
    pub fn count(&self) -> i32 {
        self.ranges.iter().fold(0_i32, |sum, (first, last)| sum.saturating_add(last - first).saturating_add(1))
    }

    /// The highest index.
    pub fn last(&self) -> Option<i32> {
        self.ranges.last().map(|range| range.1)
    }

    fn range_of(&self, index: i32) -> Option<(i32, i32)> {
        let at = self.ranges.partition_point(|range| range.1 < index);
        self.ranges.get(at).copied().filter(|range| range.0 <= index)
    }

    /// Whether the set has this index.
    pub fn contains(&self, index: i32) -> bool {
        self.range_of(index).is_some()
    }

    /// The lowest index that is not in the set and at least `from`.
    pub fn next_absent(&self, from: i32) -> i32 {
        self.range_of(from).map_or(from, |range| range.1.saturating_add(1))
    }

    /// Adds a non-negative index.
    pub fn insert(&mut self, index: i32) {
        let start = self.ranges.partition_point(|range| range.1 < index - 1);
        let end = self.ranges.partition_point(|range| range.0 <= index.saturating_add(1));
        let merged = self.ranges[start..end].iter().fold((index, index), |a, b| (a.0.min(b.0), a.1.max(b.1)));
        self.ranges.drain(start..end);
        self.ranges.insert(start, merged);
    }

    /// Removes every index from `end` on.
    pub fn truncate(&mut self, end: i32) {
        self.ranges.retain(|range| range.0 < end);
        if let Some(range) = self.ranges.last_mut() {
            range.1 = range.1.min(end - 1);
        }
    }

    /// The number of indexes that are in both sets.
    pub fn count_common(&self, other: &Self) -> i32 {
        let common = |&(first, last): &(i32, i32)| -> i32 {
            let from = other.ranges.partition_point(|range| range.1 < first);
            let overlapping = other.ranges[from..].iter().take_while(|range| range.0 <= last);
            overlapping.map(|range| (range.1.min(last) - range.0.max(first)).saturating_add(1)).sum()
        };
        self.ranges.iter().map(common).sum()
    }
}

impl FromStr for Indexes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut ranges: Vec<(i32, i32)> = Vec::new();
        for part in text.split(',').filter(|_| !text.is_empty()) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let number = |n: &str| n.parse::<i32>().ok().filter(|n| *n >= 0);
            let (Some(first), Some(last)) = (number(first), number(last)) else {
                return Err(format!("{part:?} is neither an index nor a range such as 3-5"));
            };
            if last < first || ranges.last().is_some_and(|previous| previous.1 >= first) {
                return Err(format!("indexes must be in increasing order, but {part:?} is not"));
            }
            match ranges.last_mut().filter(|previous| previous.1 + 1 == first) {
                Some(previous) => previous.1 = last,
                None => ranges.push((first, last)),
            }
        }
        Ok(Self { ranges })
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (first, last)) in self.ranges.iter().enumerate() {
            f.write_str(if i == 0 { "" } else { "," })?;
            match last - first {
                0 => write!(f, "{first}")?,
                1 => write!(f, "{first},{last}")?,
                _ => write!(f, "{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    fn of_mask(mask: u32, order: impl Iterator<Item = i32>) -> Indexes {
        let mut set = Indexes::default();
        order.filter(|i| (mask >> i) & 1 == 1).for_each(|i| set.insert(i));
        set
    }

    #[test]
    fn every_small_set_behaves_like_its_bit_mask() {
        let other = of_mask(0b1101_1001, 0..8);
        for mask in 0..256_u32 {
            let mut set = of_mask(mask, [3, 7, 0, 5, 1, 3, 6, 2, 4].into_iter());
            assert_eq!(set, of_mask(mask, 0..8));
            assert_eq!(set.to_string().parse::<Indexes>().unwrap(), set);
            assert_eq!(set.count().unsigned_abs(), mask.count_ones());
            assert_eq!(set.count_common(&other).unsigned_abs(), (mask & 0b1101_1001).count_ones());
            assert_eq!(set.next_absent(0).unsigned_abs(), mask.trailing_ones());
            set.truncate(5);
            assert_eq!(set, of_mask(mask, 0..5));
        }
    }

    #[test]
    fn the_text_form_is_that_of_kubernetes() {
        assert_eq!("0-1,3,4,5,9".parse::<Indexes>().unwrap().to_string(), "0,1,3-5,9");
        for bad in ["1,1", "3-2", "2,1", "a", "1,", "-1", "1-2-3"] {
            assert!(bad.parse::<Indexes>().is_err(), "{bad}");
        }
    }
}
