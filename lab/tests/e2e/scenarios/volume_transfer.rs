//! Exporting, importing, moving and abandoning volumes.

use crate::harness::Scenario;

pub const SCENARIOS: &[Scenario] = &[];

pub const LONG: &[Scenario] = &[];
