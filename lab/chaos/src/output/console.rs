//! The progress lines of a test. Their times are those of the report.

use crate::{clock::Clock, environment::redaction, progress::Progress};

pub(crate) struct Console {
    progress: Progress,
    clock: Clock,
}

impl Console {
    pub fn new(clock: Clock) -> Self {
        Self { progress: Progress::without_timer(), clock }
    }

    /// Shown on a terminal only, until the next call.
    pub fn now(&self, doing: &str) {
        self.progress.now(doing);
    }

    pub fn done(&self, what: &str) {
        let time = if self.clock.has_started() { format!("{:.2} s", self.clock.now()) } else { "setup".to_owned() };
        // It may quote a log, and a CI job keeps it.
        let what = redaction::mask_whole(&redaction::redactor(), what);
        self.progress.print(&format!("{time:>8}  {what}"));
    }

    pub fn finish(&self) {
        self.progress.finish();
    }
}

/// Writes a line of progress. A closed stderr is no reason to stop.
pub(crate) fn say(line: &str) {
    use std::io::Write;
    let _ = writeln!(std::io::stderr(), "{}", crate::report::printable(line));
}
