//! Failover at Kubernetes' default timing.

use crate::harness::Scenario;

pub const SCENARIOS: &[Scenario] = &[];

pub const LONG: &[Scenario] = &[];
