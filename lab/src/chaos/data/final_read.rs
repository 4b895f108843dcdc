//! The read after healing.
//!
//! A stale replica or a truncated output would show losses that did not happen, and a former primary would hide real
//! ones. So every node first writes a marker, and a read counts only if it has all markers. The nodes must then find
//! the same, round after round, for the check's `settle` time.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::sleep;

use super::{
    clients::{Clients, Stage},
    history::{FinalRead, quoted},
    link::Link,
    relay::Failure,
    set::Difference,
};
use crate::chaos::scenario::{DataClient, Model};

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
const ROUND_DELAY: Duration = Duration::from_millis(500);
/// Of one node in one round. A Service may send each of them to another Pod.
const ATTEMPTS: usize = 5;
/// Multiplies `settle` while some node cannot write or read.
pub(super) const PARTIAL_FACTOR: u32 = 3;

/// Why a round proves nothing, or not for every node.
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("{command} fails on {node}: {failure}")]
    Command { command: &'static str, node: String, failure: Failure },
    #[error("read on {node} lacks {marker}, which was just written; it printed {printed}")]
    Stale { node: String, marker: String, printed: String },
    #[error("read on {node} must print only the value that was written last, but its {lines} lines are not that")]
    NotOneValue { node: String, lines: usize },
    #[error("the reads disagree: {node} lacks {lost} acknowledged values, and another node {fewest}")]
    Disagreement { node: String, lost: usize, fewest: usize },
}

impl Obstacle {
    pub fn command(command: &'static str, link: &Link) -> impl FnOnce(Failure) -> Self {
        let node = link.node.clone();
        move |failure| Self::Command { command, node, failure }
    }
}

/// Decides when the result has stopped changing.
#[derive(Default)]
struct Stability {
    /// The latest result, and when it was first seen.
    seen: Option<(Difference, Duration)>,
}

impl Stability {
    /// `found` is `None` after a round without a result.
    fn is_reached(&mut self, found: Option<Difference>, now: Duration, required: Duration) -> bool {
        match (&self.seen, found) {
            (Some((earlier, since)), Some(found)) if *earlier == found => now - *since >= required,
            (_, found) => {
                self.seen = found.map(|found| (found, now));
                false
            }
        }
    }
}

/// What the nodes agree on.
struct Agreement {
    values: Vec<String>,
    difference: Difference,
    /// Why some node took no part.
    absent: Option<Obstacle>,
}

/// Retries until the history has its final read. Meanwhile the history says what is in the way.
pub(super) async fn run(clients: &Clients) {
    let (start, mut stability) = (Instant::now(), Stability::default());
    for round in 0.. {
        let agreed = match clients.check.model {
            Model::Set => read_set(clients).await,
            Model::Register => read_register(clients).await,
        };
        let why = match agreed {
            Ok(Agreement { values, difference, absent }) => {
                let required = clients.check.settle * if absent.is_some() { PARTIAL_FACTOR } else { 1 };
                if stability.is_reached(Some(difference), start.elapsed(), required) {
                    clients.record.lock().history.final_read = FinalRead::Values(values);
                    return;
                }
                absent.map_or_else(|| "the reads have not settled".to_owned(), |obstacle| obstacle.to_string())
            }
            Err(obstacle) => {
                stability.is_reached(None, start.elapsed(), Duration::ZERO);
                // A database that lost everything also lost the preset's table. The user's setup might delete data.
                if matches!(clients.check.client, DataClient::Preset(_)) {
                    let _ = clients.set_up(&clients.links[round % clients.links.len()]).await;
                }
                obstacle.to_string()
            }
        };
        {
            let mut record = clients.record.lock();
            record.history.final_read = FinalRead::Missing(why.clone());
            record.stage = Stage::Reading(why);
        }
        sleep(ROUND_DELAY).await;
    }
}

/// These reads are operations of the history, so the checker finds a stale one.
async fn read_register(clients: &Clients) -> Result<Agreement, Obstacle> {
    let read = |link| async move { clients.read_register(link).await.map_err(Obstacle::command("read", link)) };
    let (mut values, absent) = split(join_all(clients.links.iter().map(read)).await);
    values.truncate(1);
    match absent {
        Some(obstacle) if values.is_empty() => Err(obstacle),
        absent => Ok(Agreement { values, difference: Difference::default(), absent }),
    }
}

async fn read_set(clients: &Clients) -> Result<Agreement, Obstacle> {
    let Round { markers, reads, obstacle } = mark_and_read(clients).await;
    let compare = |values: &[String]| Difference::of(&clients.record.lock().history, values);
    let mut reads: Vec<_> = reads.into_iter().map(|(link, values)| (link, compare(&values), values)).collect();
    reads.sort_by_key(|(_, found, _)| (found.lost.len(), found.duplicated.len() + found.invented.len()));
    let mut reads = reads.into_iter();
    let Some((_, best, values)) = reads.next() else {
        return Err(obstacle.unwrap_or(Obstacle::NotOneValue { node: String::new(), lines: 0 }));
    };
    for (link, mut found, _) in reads {
        for _ in 0..ATTEMPTS {
            if found == best {
                break;
            }
            found = compare(&read_with(clients, link, &markers).await?);
        }
        if found != best {
            return Err(Obstacle::Disagreement {
                node: link.node.clone(),
                lost: found.lost.len(),
                fewest: best.lost.len(),
            });
        }
    }
    Ok(Agreement { values, difference: best, absent: obstacle })
}

pub(super) struct Round<'a> {
    markers: Vec<String>,
    /// The reads that have all markers.
    pub reads: Vec<(&'a Link, Vec<String>)>,
    /// The first reason why a node could not write or read. There is one if `reads` is empty.
    pub obstacle: Option<Obstacle>,
}

/// Writes a marker from every node, and then reads on every node.
pub(super) async fn mark_and_read(clients: &Clients) -> Round<'_> {
    let (markers, unwritten) = split(join_all(clients.links.iter().map(|link| write_marker(clients, link))).await);
    if markers.is_empty() {
        return Round { markers, reads: Vec::new(), obstacle: unwritten };
    }
    let results = join_all(clients.links.iter().map(|link| read_with(clients, link, &markers))).await;
    let results = clients.links.iter().zip(results).map(|(link, result)| result.map(|values| (link, values)));
    let (reads, unread) = split(results.collect());
    Round { markers, reads, obstacle: unwritten.or(unread) }
}

async fn write_marker(clients: &Clients, link: &Link) -> Result<String, Obstacle> {
    let mut attempt = 1;
    loop {
        match clients.write(link).await {
            Err(failure) if attempt < ATTEMPTS && failure != Failure::TimedOut => attempt += 1,
            result => return result.map_err(Obstacle::command("write", link)),
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn read_with(clients: &Clients, link: &Link, markers: &[String]) -> Result<Vec<String>, Obstacle> {
    let mut attempt = 1;
    loop {
        let obstacle = match clients.read_all(link).await {
            Ok(values) => match markers.iter().find(|marker| !values.contains(marker)) {
                None => return Ok(values),
                Some(marker) => {
                    Obstacle::Stale { node: link.node.clone(), marker: marker.clone(), printed: describe(&values) }
                }
            },
            Err(Failure::TimedOut) => return Err(Obstacle::command("read", link)(Failure::TimedOut)),
            Err(failure) => Obstacle::command("read", link)(failure),
        };
        if attempt == ATTEMPTS {
            return Err(obstacle);
        }
        attempt += 1;
        sleep(RETRY_DELAY).await;
    }
}

fn describe(values: &[String]) -> String {
    match values {
        [] => "nothing".to_owned(),
        [only] => quoted(only),
        [first, ..] => format!("{} lines, first {}", values.len(), quoted(first)),
    }
}

/// The successes, and the first obstacle.
fn split<T>(results: Vec<Result<T, Obstacle>>) -> (Vec<T>, Option<Obstacle>) {
    let (mut successes, mut first) = (Vec::new(), None);
    for result in results {
        match result {
            Ok(value) => successes.push(value),
            Err(obstacle) => first = first.or(Some(obstacle)),
        }
    }
    (successes, first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_counts_once_it_has_not_changed_for_the_required_time() {
        let mut stability = Stability::default();
        let mut observe = |lost: Option<usize>, second| {
            let found = lost.map(|count| Difference { lost: (0..count).collect(), ..Difference::default() });
            stability.is_reached(found, Duration::from_secs(second), Duration::from_secs(2))
        };
        let rounds = [(Some(0), 5), (Some(0), 6), (Some(3), 7), (None, 8), (Some(3), 9), (Some(3), 10), (Some(3), 11)];
        assert_eq!(
            rounds.map(|(lost, second)| observe(lost, second)),
            [false, false, false, false, false, false, true]
        );
    }
}
