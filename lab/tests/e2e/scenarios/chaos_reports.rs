//! The verdict and report of a chaos test, and `replay` and `shrink`.

use crate::harness::Scenario;

pub const SCENARIOS: &[Scenario] = &[];

pub const LONG: &[Scenario] = &[];
