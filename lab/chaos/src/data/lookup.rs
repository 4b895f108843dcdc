//! Reads a set with a command that looks up one value, for stores that cannot list theirs.
//!
//! Looking up every value in every read would take too long. So a read looks up the values that have not been looked up
//! since a node last lost its power or returned, and a few others. It takes the rest as they were last seen. If one of
//! the others has vanished, it looks up all.

use std::{collections::BTreeMap, time::Instant};

use super::{
    clients::{Client, Clients},
    history::History,
};
use crate::{
    payload::Payload,
    relay::{Action, Answer, Failure, Output},
};

/// Each read repeats this many lookups of values that were ever missing, and as many of the others.
const SAMPLE: usize = 2;

/// Times are positions in the history.
#[derive(Default)]
pub(super) struct Lookups {
    /// By the index of the acknowledged write.
    entries: BTreeMap<usize, Entry>,
    /// Earlier results do not count.
    valid_from: u64,
    /// The same for the results that a value is missing.
    misses_valid_from: u64,
    /// How the command ends for a value that was never written. `None` until a lookup has worked.
    miss: Option<Miss>,
}

#[derive(Default)]
struct Entry {
    /// When its latest lookup began.
    taken: u64,
    /// When the latest lookup with a result began.
    checked: u64,
    is_present: bool,
    was_missing: bool,
}

/// It tells a missing value from a store that does not answer.
#[derive(PartialEq, Eq)]
struct Miss {
    code: u8,
    words: Vec<String>,
}

impl Miss {
    /// Leaves out the value, times and IDs, but not a status code.
    fn new(code: u8, output: &str) -> Self {
        let is_status = |word: &str| word.len() == 3 && word.bytes().all(|byte| byte.is_ascii_digit());
        let is_fixed = |word: &&str| is_status(word) || !word.contains(|c: char| c.is_ascii_digit());
        Self { code, words: output.split_whitespace().filter(is_fixed).map(str::to_owned).collect() }
    }
}

impl Lookups {
    /// Makes the next read look up every value.
    pub(crate) fn invalidate(&mut self, now: u64) {
        self.valid_from = now;
    }

    /// Adds the writes that a read which begins now must show, and returns those that it repeats.
    fn begin(&mut self, history: &History) -> Vec<usize> {
        for (index, _) in history.acknowledged() {
            self.entries.entry(index).or_default();
        }
        let mut checked = Vec::from_iter(self.entries.iter().filter(|(_, entry)| entry.checked > 0));
        checked.sort_by_key(|(_, entry)| entry.taken);
        let (suspects, others): (Vec<_>, Vec<_>) = checked.into_iter().partition(|(_, entry)| entry.was_missing);
        suspects.into_iter().take(SAMPLE).chain(others.into_iter().take(SAMPLE)).map(|(index, _)| *index).collect()
    }

    /// The newest write up to `last` without a valid result, for the read that began at `called`. Reads share the work.
    fn next_due(&self, last: usize, called: u64) -> Option<usize> {
        let is_due = |entry: &Entry| {
            let valid_from =
                if entry.is_present { self.valid_from } else { self.valid_from.max(self.misses_valid_from) };
            entry.checked == 0 || entry.checked < valid_from.min(called)
        };
        let due = self.entries.range(..=last).rev().filter(|(_, entry)| is_due(entry));
        // One that another read is looking up comes last.
        due.min_by_key(|(_, entry)| (entry.taken > entry.checked).then_some(entry.taken)).map(|(index, _)| *index)
    }

    fn take(&mut self, index: usize, now: u64) {
        self.entries.entry(index).or_default().taken = now;
    }

    fn add_result(&mut self, index: usize, taken: u64, is_present: bool) {
        let entry = self.entries.entry(index).or_default();
        if taken < entry.checked {
            return;
        }
        let contradicts = entry.checked > self.valid_from && entry.is_present != is_present;
        if contradicts && !is_present {
            self.valid_from = taken;
        } else if contradicts && entry.checked >= self.misses_valid_from {
            self.misses_valid_from = taken;
        }
        entry.checked = taken;
        entry.is_present = is_present;
        entry.was_missing |= !is_present;
    }

    fn present(&self) -> impl Iterator<Item = usize> {
        self.entries.iter().filter(|(_, entry)| entry.is_present).map(|(index, _)| *index)
    }
}

/// The answer has the values that the store holds, as if it had listed them. It fails if any lookup does.
pub(super) async fn read_all(clients: &Clients, reader: Client<'_>) -> Answer {
    Answer::of(read(clients, reader).await.map(Output::of))
}

async fn read(clients: &Clients, reader: Client<'_>) -> Result<Vec<String>, Failure> {
    let (called, mut sample, last) = {
        let record = &mut *clients.record.lock();
        let sample = record.lookups.begin(&record.history);
        (record.tick(), sample, record.history.operations.len().saturating_sub(1))
    };
    loop {
        let next = sample.pop().or_else(|| clients.record.lock().lookups.next_due(last, called));
        let Some(index) = next else { break };
        let (taken, value) = {
            let mut record = clients.record.lock();
            let taken = record.tick();
            record.lookups.take(index, taken);
            (taken, record.history.operations[index].value.clone())
        };
        let is_present = look_up(clients, reader, value).await?;
        clients.record.lock().lookups.add_result(index, taken, is_present);
        if is_present && clients.record.lock().lookups.miss.is_none() {
            learn_miss(clients, reader).await?;
        }
    }
    let record = clients.record.lock();
    Ok(record.lookups.present().map(|index| record.history.operations[index].value.clone()).collect())
}

async fn look_up(clients: &Clients, reader: Client<'_>, value: String) -> Result<bool, Failure> {
    let began = Instant::now();
    let order = clients.order(reader, Action::Lookup { value: Payload::Large(value.clone()) });
    let reply = clients.call(reader, order).await.reply;
    let mut record = clients.record.lock();
    match reply {
        Ok(output) => {
            record.load.add_read(began.elapsed());
            Ok(output.values.contains(&value))
        }
        Err(Failure::Exited { code, output }) if record.lookups.miss == Some(Miss::new(code, &output)) => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Looks up a value that nobody has written.
async fn learn_miss(clients: &Clients, reader: Client<'_>) -> Result<(), Failure> {
    let value = clients.record.lock().next_payload();
    let text = value.to_string();
    let miss = match clients.call(reader, clients.order(reader, Action::Lookup { value })).await.reply {
        Ok(output) if output.values.contains(&text) => {
            let why = "read prints $VALUE even if it was never written; it must print only what is stored";
            let _ = clients.broken.set(why.to_owned());
            return Err(Failure::Protocol(why.to_owned()));
        }
        Ok(_) => Miss::new(0, ""),
        Err(Failure::Exited { code, output }) => Miss::new(code, &output),
        Err(failure) => return Err(failure),
    };
    clients.record.lock().lookups.miss = Some(miss);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{
        super::history::{Completion, Kind, Operation},
        *,
    };

    const VALUES: usize = 20;

    /// Reads a store that has these values. Returns the number of lookups, and of values found.
    fn read(lookups: &mut Lookups, now: &mut u64, has: impl Fn(usize) -> bool) -> (usize, usize) {
        let writes = (0..VALUES).map(|value| Operation::synthetic(Kind::Write, value, Completion::Ok, 0, 0));
        let mut sample = lookups.begin(&History { operations: writes.collect(), ..History::default() });
        *now += 1;
        let called = *now;
        let mut count = 0;
        while let Some(index) = sample.pop().or_else(|| lookups.next_due(VALUES, called)) {
            *now += 1;
            count += 1;
            lookups.take(index, *now);
            lookups.add_result(index, *now, has(index));
        }
        (count, lookups.present().count())
    }

    #[test]
    fn a_read_repeats_few_lookups_unless_something_has_changed() {
        let lookups = &mut Lookups::default();
        let now = &mut 0;
        assert_eq!(read(lookups, now, |_| true), (VALUES, VALUES));
        assert_eq!(read(lookups, now, |_| true), (SAMPLE, VALUES));
        lookups.invalidate(*now + 1);
        assert_eq!(read(lookups, now, |value| value % 4 != 0).1, 15);
        assert_eq!(read(lookups, now, |value| value % 4 != 0), (2 * SAMPLE, 15));
        assert_eq!(read(lookups, now, |_| true).1, VALUES);
        assert_eq!(read(lookups, now, |_| false).1, 0);
    }

    #[test]
    fn a_miss_is_told_from_an_error() {
        let miss = Miss::new(22, "12:00:01 GET /v0an1z returned error: 404");
        assert!(miss == Miss::new(22, "12:00:07 GET /v0an2z returned error: 404"));
        assert!(miss != Miss::new(22, "12:00:07 GET /v0an2z returned error: 503"));
    }
}
