//! The `on` field of a fault: the event that starts it.

use std::time::Duration;

use regex::bytes::{Regex, RegexBuilder};
use serde::Deserialize;
use toml::Spanned;

use super::is_label;
use crate::{
    Result,
    fault::volume::FilePattern,
    scenario::{
        Target,
        source::{Source, Time, time_or},
        values::PodSelector,
    },
};

const MAX_PATTERN_BYTES: usize = 1024;
const MAX_COMPILED_BYTES: usize = 1 << 20;
const MAX_DELAY: Duration = Duration::from_secs(60);
/// Long enough for a premature acknowledgement to reach its client.
const DEFAULT_SYNC_DELAY: Duration = Duration::from_millis(200);
const DEFAULT_WITHIN: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct Trigger {
    pub event: Event,
    /// Selects the Pods to watch. By default they follow from the fault's targets.
    pub pod: Option<Target>,
    /// From the event to the start of the fault.
    pub delay: Duration,
    /// How long to wait for the event.
    pub within: Duration,
    /// If false, the fault also starts without the event, after `within`.
    pub is_required: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Sync { volume: Option<String>, file: FilePattern },
    Log { pattern: String, container: Option<String> },
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EventKind {
    Sync,
    Log,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TriggerTable {
    event: EventKind,
    pod: Option<PodSelector>,
    volume: Option<String>,
    file: Option<FilePattern>,
    pattern: Option<String>,
    container: Option<String>,
    delay: Option<Time>,
    within: Option<Time>,
    required: Option<bool>,
}

/// Compiles the `pattern` of a log event.
pub fn log_regex(pattern: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(pattern).size_limit(MAX_COMPILED_BYTES).build()
}

impl Source<'_> {
    pub(super) fn trigger(&self, spanned: &Spanned<TriggerTable>) -> Result<Trigger> {
        let table = spanned.get_ref();
        let invalid = |why: &str| self.error(spanned.span(), why);
        if [&table.volume, &table.container].into_iter().flatten().any(|name| !is_label(name)) {
            return Err(invalid("volume and container must be 1 to 63 lowercase letters, digits and dashes"));
        }
        let (event, default_delay) = match table.event {
            EventKind::Sync if table.pattern.is_some() || table.container.is_some() => {
                return Err(invalid("`pattern` and `container` apply only to a log event"));
            }
            EventKind::Log if table.volume.is_some() || table.file.is_some() => {
                return Err(invalid("`volume` and `file` apply only to a sync event"));
            }
            EventKind::Sync => {
                let file = table.file.clone().unwrap_or_default();
                (Event::Sync { volume: table.volume.clone(), file }, DEFAULT_SYNC_DELAY)
            }
            EventKind::Log => {
                let pattern = table.pattern.clone().ok_or_else(|| invalid("a log event needs `pattern`"))?;
                if !(1..=MAX_PATTERN_BYTES).contains(&pattern.len()) {
                    return Err(invalid(&format!("pattern must be 1 to {MAX_PATTERN_BYTES} bytes long")));
                }
                if let Err(error) = log_regex(&pattern) {
                    // The earlier lines repeat the pattern.
                    let message = error.to_string();
                    let cause = message.lines().last().unwrap_or_default().trim_start_matches("error: ");
                    return Err(invalid(&format!("pattern is not a valid regular expression: {cause}")));
                }
                (Event::Log { pattern, container: table.container.clone() }, Duration::ZERO)
            }
        };
        let pod = table.pod.clone().map(|pod| pod.0);
        if let Some(pod) = &pod {
            self.validate_target(pod).map_err(|why| invalid(&why))?;
        }
        if table.delay.is_some_and(|delay| delay.0 > MAX_DELAY) {
            return Err(invalid("delay must be at most 60s"));
        }
        if table.within.is_some_and(|within| within.0.is_zero()) {
            return Err(invalid("within must be above 0s"));
        }
        Ok(Trigger {
            event,
            pod,
            delay: time_or(table.delay, default_delay),
            within: time_or(table.within, DEFAULT_WITHIN),
            is_required: table.required.unwrap_or(true),
        })
    }
}
