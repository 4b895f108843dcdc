//! The reads of a set, in the form of a check's requests.
//!
//! A read fails if it lacks values that were acknowledged before the kill, because their data is then unavailable. A
//! value that is missing in the end is a loss instead, which the checker of the history reports.

use trellis_lab_history::history::{History, Kind, Phase, Read};

use crate::{
    Seconds,
    record::{FaultRecord, Sample},
};

/// If this many reads show the largest number of values, that may be the size of a page.
const READS_OF_FULL_PAGE: usize = 3;

/// How a read compares with what was acknowledged before the kill.
enum Content {
    Complete,
    /// It lacks only values that a healthy replica may not have yet, so it proves nothing.
    Lagging,
    Lacking(usize),
}

struct Reads<'a> {
    history: &'a History,
    /// The start of each kill, and the last read that was answered before it.
    kills: Vec<(Seconds, Option<&'a Read>)>,
    final_read: Option<&'a Read>,
    page_size: Option<usize>,
}

/// The reads that started at or after `since`. `nodes` are those of the topology.
pub fn read_samples(history: &History, faults: &[FaultRecord], nodes: &[String], since: Seconds) -> Vec<Sample> {
    let reads = Reads::new(history, faults);
    let mut samples = Vec::new();
    for read in &history.reads {
        if read.phase == Phase::Before || !read.has_started() || read.start < since {
            continue;
        }
        let node = nodes.iter().position(|node| *node == read.node);
        let mut sample = Sample { node, start: read.start, latency: read.end - read.start, ..Sample::default() };
        if let Some(failure) = &read.failure {
            sample.error = Some(failure.to_string());
        } else if read.shown == Some(0) {
            // An error page can have any status.
            sample.error = Some("the output has none of the saved values".to_owned());
        } else {
            match reads.content(read) {
                Content::Complete => {}
                Content::Lagging => continue,
                Content::Lacking(count) => {
                    let values = if count == 1 { "value was" } else { "values were" };
                    sample.error = Some(format!("{count} acknowledged {values} missing"));
                    sample.lacks_values = true;
                }
            }
        }
        samples.push(sample);
    }
    samples
}

impl<'a> Reads<'a> {
    fn new(history: &'a History, faults: &[FaultRecord]) -> Self {
        let is_answered = |read: &&Read| read.phase != Phase::Before && read.failure.is_none() && read.shown != Some(0);
        let last_before = |at: Seconds| history.reads.iter().filter(is_answered).rfind(|read| read.end <= at);
        let kills = faults.iter().map(|fault| (fault.start, last_before(fault.start))).collect();
        let final_read = history.reads.iter().rfind(|read| read.phase == Phase::After && read.failure.is_none());
        let largest = history.reads.iter().filter_map(|read| read.shown).max();
        let with_largest = history.reads.iter().filter(|read| read.shown == largest).count();
        let page_size = if with_largest >= READS_OF_FULL_PAGE { largest } else { None };
        Self { history, kills, final_read, page_size }
    }

    fn content(&self, read: &Read) -> Content {
        let Some(&(killed, earlier)) = self.kills.iter().rfind(|(start, _)| *start <= read.end) else {
            return Content::Complete;
        };
        if self.page_size.is_some() && read.shown == self.page_size {
            return Content::Complete;
        }
        let rules = &self.history.rules;
        let allowed_lag = rules.settle.max(rules.max_staleness.unwrap_or(0.0));
        let mut lacking = self.lacking_initial(read, earlier);
        let mut is_lagging = false;
        for index in read.difference.missing.iter() {
            let write = &self.history.operations[index];
            let is_lost = self.final_read.is_some_and(|last| last.difference.missing.contains(index));
            if write.kind != Kind::Write || write.end >= killed || is_lost {
                continue;
            }
            let was_missing = earlier.is_some_and(|earlier| earlier.difference.missing.contains(index));
            if was_missing && killed - write.end > allowed_lag {
                // This kill is not the cause.
                continue;
            }
            let was_readable = !was_missing && earlier.is_some_and(|earlier| write.returned < earlier.called);
            if was_readable || read.start - write.end > allowed_lag {
                lacking += 1;
            } else {
                is_lagging = true;
            }
        }
        match lacking {
            0 if is_lagging => Content::Lagging,
            0 => Content::Complete,
            count => Content::Lacking(count),
        }
    }

    /// Of the values from before the test.
    fn lacking_initial(&self, read: &Read, earlier: Option<&Read>) -> usize {
        let others = [earlier, self.final_read];
        let is_new =
            |index: &usize| !others.iter().flatten().any(|one| one.difference.missing_initial.contains(*index));
        read.difference.missing_initial.iter().filter(is_new).count()
    }
}

#[cfg(test)]
mod tests {
    use trellis_lab_history::{
        difference::Difference,
        guarantee::Model,
        history::{Completion, Operation},
    };

    use super::*;
    use crate::outages::tests::{kill, nodes};

    /// The values 1 to 9 are acknowledged at these seconds, and n1 is killed at 10 s. A replica may lag by 5 s.
    fn history() -> History {
        let mut history = History::new(Model::Set);
        history.rules.settle = 5.0;
        for at in 1..=9 {
            history.operations.push(Operation::synthetic(Kind::Write, at, Completion::Ok, at - 1, at));
        }
        history
    }

    /// Each read is its time, which is after healing from 30 s on, and the digits that it shows.
    fn errors(reads: &[(u64, &str)]) -> Vec<String> {
        let mut history = history();
        for &(at, shown) in reads {
            let values = Vec::from_iter(shown.chars().map(String::from));
            history.reads.push(Read {
                node: "n2".to_owned(),
                client: 0,
                session: 0,
                phase: if at < 30 { Phase::During } else { Phase::After },
                called: at,
                start: at as f64,
                end: at as f64,
                pods: [].into(),
                unreachable: [].into(),
                failure: None,
                difference: Difference::of(&history, &values, at),
                shown: Some(values.len()),
            });
        }
        let samples = read_samples(&history, &[kill()], &nodes(), 10.0);
        samples.into_iter().map(|sample| sample.error.unwrap_or_else(|| "ok".to_owned())).collect()
    }

    #[test]
    fn values_that_vanish_with_the_node_fail_a_read() {
        let reads = [(9, "12345678"), (11, "1245789"), (30, "123456789")];
        assert_eq!(errors(&reads), ["2 acknowledged values were missing", "ok"]);
    }

    #[test]
    fn a_value_that_no_read_has_shown_may_lag_for_a_while() {
        assert_eq!(errors(&[(9, "1234567"), (11, "1234567"), (12, "123456789")]), ["ok"]);
        let reads = [(9, "12345678"), (11, "12345678"), (15, "12345678"), (30, "123456789")];
        assert_eq!(errors(&reads), ["1 acknowledged value was missing", "ok"]);
    }

    #[test]
    fn a_loss_an_older_gap_and_a_full_page_are_no_outage() {
        assert_eq!(errors(&[(9, "12345678"), (11, "1256789"), (30, "1256789")]), ["ok", "ok"]);
        assert_eq!(errors(&[(9, "2345678"), (11, "23456789")]), ["ok"]);
        assert_eq!(errors(&[(8, "567"), (9, "678"), (11, "789")]), ["ok"]);
    }

    #[test]
    fn a_read_that_shows_none_of_the_values_has_failed() {
        assert_eq!(errors(&[(11, "")]), ["the output has none of the saved values"]);
    }
}
