//! Chaos tests that check the data of real databases.

use crate::harness::Scenario;

pub const SCENARIOS: &[Scenario] = &[];

pub const LONG: &[Scenario] = &[];
