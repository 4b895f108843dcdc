//! Checks that are sent rarely see less, so the faults of calls last longer for them.

use std::time::Duration;

use toml::{Table, Value};

use crate::scenario::{
    Check, Probe, RESILIENCE_INTERVAL, Scenario,
    document::{Document, duration_value},
    parse_duration,
};

/// More than the number of occurrences that a finding needs.
const EXTRA_REQUESTS: u32 = 4;

/// That of the rarest request, if it is longer than the default.
pub(super) fn longest_interval(scenario: &Scenario) -> Option<Duration> {
    let requests = scenario.checks.iter().filter(|check| matches!(check.probe, Probe::Request(_)));
    requests.map(|check| check.interval).max().filter(|interval| *interval > RESILIENCE_INTERVAL)
}

pub(super) fn lengthen(faults: &mut [Table], scenario: &Scenario) {
    let Some(interval) = longest_interval(scenario) else { return };
    for duration in faults.iter_mut().filter_map(|fault| fault.get_mut("duration")) {
        if let Some(Ok(planned)) = duration.as_str().map(parse_duration) {
            *duration = duration_value(planned + (interval - RESILIENCE_INTERVAL) * EXTRA_REQUESTS);
        }
    }
}

/// The scenario's document, with `divisor` times fewer requests.
pub(super) fn slowed(scenario: &Scenario, divisor: u32) -> Document {
    let slow = |(table, check): (&Table, &Check)| {
        let mut table = table.clone();
        table.insert("interval".to_owned(), duration_value(check.interval * divisor));
        Value::Table(table)
    };
    let mut document = scenario.document.clone();
    if divisor > 1 {
        document.set("check", Vec::from_iter(scenario.document.tables("check").zip(&scenario.checks).map(slow)));
    }
    document
}
