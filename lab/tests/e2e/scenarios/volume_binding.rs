//! Binding, mounting and reclaiming volumes.

use crate::harness::Scenario;

pub const SCENARIOS: &[Scenario] = &[];

pub const LONG: &[Scenario] = &[];
