//! Takes the place of the crate `base2histogram` below openraft, and keeps nothing.
//!
//! openraft fills histograms of its batch sizes always, though only its feature `runtime-stats` lets anybody
//! read them. The real crate (0.2.3, 0.2.4) builds the tables of all its sixteen precisions with the first one: 25 MiB,
//! half of a control plane. Here is what openraft names without that feature and no more, so turning the feature on
//! fails to compile rather than report zeros. To be removed when either crate is mended (docs/decisions/0007).
#![forbid(unsafe_code)]

use std::{fmt, marker::PhantomData};

/// Forgets what it is told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Takes no memory.
    #[must_use]
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Does nothing.
    pub fn record(&mut self, _value: u64) {}

    /// Does nothing.
    pub fn record_n(&mut self, _value: u64, _times: u64) {}

    /// No samples.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// A count and percentiles, all zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct PercentileStats {
    pub samples: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// A chart of nothing.
#[derive(Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Takes no memory.
    #[must_use]
    pub fn new() -> Self {
        Self
    }

    /// Does nothing.
    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }
}
