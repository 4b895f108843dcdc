//! The checks that run only before the first fault or after the last.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{POLL_PERIOD, Runner};
use crate::{
    Error, Result, causes,
    checks::{Outcome, Violation},
    clock::Seconds,
    interrupt,
    report::printable,
    scenario::{Check, When},
};

/// How a check that needs to succeed only once has ended.
pub(super) struct Attempts {
    /// The index of the check.
    check: usize,
    count: usize,
    start: Seconds,
    /// Of the last attempt.
    error: Option<String>,
    first_error: Option<String>,
}

impl<'a> Runner<'a> {
    /// A failure here says nothing about faults, so it ends the test without a verdict.
    pub(super) fn check_before(&mut self) -> Result<()> {
        for (index, check) in self.checks_of(When::Before) {
            self.wait_until_healthy()?;
            let attempts = self.attempt(index, check, self.scenario.converge_within)?;
            if let Some(error) = &attempts.error {
                let what = format!("check {:?} fails before the first fault", check.name);
                return Err(Error::Format { what, why: printable(error) });
            }
            self.attempts.push(attempts);
        }
        Ok(())
    }

    pub(super) fn check_after(&mut self) -> Result<()> {
        for (index, check) in self.checks_of(When::After) {
            let attempts = self.attempt(index, check, check.max_outage)?;
            self.attempts.push(attempts);
        }
        Ok(())
    }

    pub(super) fn checks_of(&self, when: When) -> Vec<(usize, &'a Check)> {
        self.scenario.checks.iter().enumerate().filter(|(_, check)| check.when == when).collect()
    }

    /// Repeats the check until it succeeds or `limit` has passed. An invariant has one attempt.
    fn attempt(&self, index: usize, check: &Check, limit: Duration) -> Result<Attempts> {
        self.progress.done(&format!("checking {}", printable(&check.name)));
        self.begin_wait();
        let deadline = Instant::now() + limit;
        let mut attempts = Attempts { check: index, count: 0, start: self.clock.now(), error: None, first_error: None };
        loop {
            interrupt::check()?;
            attempts.count += 1;
            attempts.error = self.traffic.probe_once(index, 0)?.error;
            if attempts.error.is_none() || check.invariant || Instant::now() + check.interval >= deadline {
                return Ok(attempts);
            }
            let (error, next) = (attempts.error.clone().unwrap_or_default(), Instant::now() + check.interval);
            while Instant::now() < next {
                interrupt::check()?;
                self.announce_wait(&format!("check {:?} fails: {error}", check.name));
                thread::sleep(POLL_PERIOD);
            }
            attempts.first_error.get_or_insert(error);
        }
    }

    pub(super) fn judge_attempts(&self, index: usize, check: &Check) -> Outcome {
        let Some(Attempts { count, start, error, first_error, .. }) =
            self.attempts.iter().find(|found| found.check == index)
        else {
            return Outcome::not_run(&check.name, "the test ended early");
        };
        let when = if check.when == When::Before { "before the first fault" } else { "after healing" };
        let Some(error) = error else {
            let mut outcome = Outcome::new(&check.name, format!("succeeded {when}, at attempt {count}"), Vec::new());
            if let (When::After, Some(error)) = (check.when, first_error) {
                outcome.notes.push(format!(
                    "It succeeded only at attempt {count}, which may have reached another replica. First error: {error}"
                ));
            }
            return outcome;
        };
        let violation = Violation {
            causes: causes::after_healing(&self.faults, &self.scope.checks[index]),
            ..Violation::at(*start, format!("The check failed {when}. Last error: {error}"))
        };
        Outcome::new(&check.name, format!("failed {when}; attempts: {count}"), vec![violation])
    }
}
