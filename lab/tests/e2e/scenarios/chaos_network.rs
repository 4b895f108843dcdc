//! Chaos faults of Services, ports and DNS.

use crate::harness::Scenario;

pub const SCENARIOS: &[Scenario] = &[];

pub const LONG: &[Scenario] = &[];
