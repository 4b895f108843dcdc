//! When the values that a set lacks in the end were lost, and whether a read that may be only one page proves that.
//!
//! A page has a fixed size, and holds the newest values, the oldest ones or any. So a read proves a loss if it has a gap
//! among the newest values, or is far from full.

use super::{Findings, count};
use crate::{
    Seconds,
    history::{
        History, Kind, Operation, Phase, Read,
        difference::{Difference, Indexes},
    },
};

/// Writes that are closer together may be stored in either order, as by several workers.
const REORDERING: Seconds = 2.0;
/// A page with any values is unlikely to have this many of the latest ones.
const LATEST_WRITES: usize = 5;
/// A store may lose values when its node dies, and again when that returns.
const DROPS_PER_FAULT: usize = 2;

fn answered(history: &History) -> impl DoubleEndedIterator<Item = &Read> {
    history.reads.iter().filter(|read| read.phase != Phase::Before && read.failure.is_none())
}

/// For each write and initial value that `last` lacks, the end of the read since which all have lacked it.
pub(super) fn times(history: &History, last: &Difference) -> Vec<Seconds> {
    let since = |lacks: &dyn Fn(&Difference) -> bool| {
        let lacking = answered(history).rev().take_while(|read| lacks(&read.difference));
        lacking.last().map_or(history.healed, |read| read.end)
    };
    let writes = last.missing.iter().filter(|index| history.operations[*index].kind == Kind::Write);
    let written = writes.map(|index| since(&|read| read.missing.contains(index)));
    let initial = last.missing_initial.iter().map(|index| since(&|read| read.missing_initial.contains(index)));
    written.chain(initial).collect()
}

/// A read, and the range of the acknowledged writes that it shows.
struct Page<'a> {
    read: &'a Read,
    size: usize,
    oldest: Seconds,
    newest: Seconds,
}

impl<'a> Page<'a> {
    fn of(history: &History, read: &'a Read) -> Self {
        let shown = due(history, read).filter(|(index, _)| !read.difference.missing.contains(*index));
        let mut page = Self { read, size: read.shown.unwrap_or(0), oldest: f64::INFINITY, newest: f64::NEG_INFINITY };
        for (_, write) in shown {
            page.oldest = page.oldest.min(write.end);
            page.newest = page.newest.max(write.start);
        }
        page
    }
}

/// The writes that were acknowledged before the read began.
fn due<'a>(history: &'a History, read: &'a Read) -> impl Iterator<Item = (usize, &'a Operation)> {
    history.acknowledged().filter(|(_, write)| write.returned < read.called)
}

/// Whether the number of values falls only as often as the faults can explain. Others' entries may share a page.
fn has_steady_size(history: &History) -> bool {
    let reads: Vec<&Read> = history.reads.iter().filter(|read| read.shown.is_some_and(|shown| shown > 0)).collect();
    let drops = reads.windows(2).filter(|pair| pair[0].end <= pair[1].start && pair[1].shown < pair[0].shown);
    drops.count() <= DROPS_PER_FAULT * history.faults.len()
}

/// Leaves in `last` only the missing values that no limit on a read explains. If there are none, nothing is known.
pub(super) fn keep_proven(history: &History, last: &mut Difference, findings: &mut Findings) {
    let pages: Vec<Page<'_>> = answered(history).map(|read| Page::of(history, read)).collect();
    let (Some(final_page), false) = (pages.last(), last.missing.is_empty()) else { return };
    let writes: Vec<usize> = due(history, final_page.read).map(|(index, _)| index).collect();
    let is_shown = |index: &usize| !last.missing.contains(*index);
    let shows_latest = writes.iter().rev().take(LATEST_WRITES).all(is_shown);
    if shows_latest && writes.iter().take(LATEST_WRITES).all(is_shown) {
        findings.losses = times(history, last);
        return;
    }

    let largest = history.reads.iter().filter_map(|read| read.shown).max().unwrap_or(0);
    let is_steady = has_steady_size(history);
    let has_shrunk = final_page.size < largest;
    let mut is_certain = false;
    let mut lost = Indexes::default();
    for index in last.missing.iter() {
        let write = &history.operations[index];
        let mut first_proof = None;
        for page in pages.iter().rev().take_while(|page| page.read.difference.missing.contains(index)) {
            // Otherwise the read may only be late, or an error page.
            let has_newer = page.newest > write.end + REORDERING;
            let has_gap = shows_latest && has_newer && page.oldest + REORDERING < write.start;
            let has_room = is_steady && page.size < largest && (has_newer || has_shrunk);
            is_certain |= has_gap || (has_room && 2 * page.size <= largest);
            if has_gap || has_room {
                first_proof = Some(page.read.end);
            }
        }
        if let Some(at) = first_proof {
            lost.push(index);
            findings.losses.push(at);
        }
    }
    if !is_certain {
        findings.losses.clear();
        lost = Indexes::default();
        let lacking = count(last.missing.len(), "acknowledged value", "acknowledged values");
        findings.gaps.push(format!(
            "cannot tell one page from lost data: `read` lacks {lacking}, and never showed more than {largest}; make it \
             print all values"
        ));
    }
    last.missing = lost;
}
