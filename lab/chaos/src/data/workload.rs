//! The course of one data check: the baseline, writes and reads until the lab is healed, then the final reads.

use std::{sync::Arc, time::Duration};

use futures::future::{join, join_all};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use super::{
    baseline::{self, Obstacle},
    clients::{Clients, RETRY_DELAY, Stage},
    final_read,
    history::MAX_OPERATIONS,
    load,
    turns::{self, Turns},
};
use crate::{
    relay::Failure,
    scenario::{DataClient, Model, Rate},
};

/// The default rate lasts for this many operations, so that a test of hours still fits the history.
const OPERATIONS_AT_DEFAULT_RATE: usize = 100_000;
/// A client with a rate makes up for this much delay.
const CATCH_UP: Duration = Duration::from_millis(250);

/// Runs until the final reads are done.
pub(super) async fn run(clients: Arc<Clients>, healed: watch::Receiver<bool>) {
    let stage = tokio::select! {
        stage = run_phases(&clients, healed) => stage,
        why = clients.broken.wait() => Stage::Broken(why.clone()),
    };
    clients.record.lock().stage = clients.broken.get().cloned().map_or(stage, Stage::Broken);
}

async fn run_phases(clients: &Clients, healed: watch::Receiver<bool>) -> Stage {
    let keys = match baseline::establish(clients).await {
        Ok(keys) => keys,
        Err(Obstacle::Overload(overload)) => return Stage::Broken(overload.to_string()),
        Err(obstacle) if clients.check.searches_text() => return Stage::Broken(obstacle.to_string()),
        Err(obstacle) => return Stage::Broken(format!("{obstacle}; check the command and `image`")),
    };
    clients.record.lock().stage = Stage::Writing;
    let (check, nodes) = (&clients.check, clients.links.len() as u32);
    let writer_keys = keys.shares(check.clients);
    let reader_keys = match check.model {
        Model::Register => keys.shares(check.workload.readers),
        // Their reads are not limited to one key.
        Model::Set | Model::ListAppend => vec![vec![0]; check.workload.readers as usize],
        Model::Queue => Vec::new(),
    };
    let (writer_count, reader_count) = (writer_keys.len() as u32 * nodes, reader_keys.len() as u32 * nodes);
    let pace = |offset| Pace { next: Instant::now() + offset, healed: healed.clone() };
    let (mut writers, mut readers) = (Vec::new(), Vec::new());
    for (node, link) in (0..).zip(&clients.links) {
        for (index, keys) in (0..).zip(&writer_keys) {
            let turns = Turns::new(clients, clients.writer(link, index), keys.clone());
            let offset = check.interval * (index * nodes + node) / writer_count;
            writers.push(keep_working(clients, turns, writer_count, pace(offset)));
        }
        for (index, keys) in (0..).zip(&reader_keys) {
            let turns = Turns::new(clients, clients.reader(link, index), keys.clone());
            let offset = read_period(clients, reader_count) * (index * nodes + node + 1) / reader_count;
            readers.push(keep_reading(clients, turns, reader_count, pace(offset)));
        }
    }
    join(join_all(writers), join_all(readers)).await;
    final_read::run(clients).await;
    Stage::Finished
}

struct Pace {
    next: Instant,
    healed: watch::Receiver<bool>,
}

impl Pace {
    /// Waits for this turn and schedules the next. Returns false once the lab is healed.
    async fn turn(&mut self, period: Duration, catch_up: Duration) -> bool {
        let due = self.next + self.next.elapsed().saturating_sub(catch_up);
        self.next = due + period;
        tokio::select! {
            biased;
            _ = self.healed.changed() => false,
            () = sleep_until(due) => true,
        }
    }
}

/// `count` is the number of writing clients on all nodes.
async fn keep_working(clients: &Clients, mut turns: Turns<'_>, count: u32, mut pace: Pace) {
    let check = &clients.check;
    loop {
        let done = clients.record.lock().history.operations.len();
        let (period, catch_up) = match check.rate {
            Some(Rate { per_second, is_default }) if !is_default || done < OPERATIONS_AT_DEFAULT_RATE => {
                // Evenly spaced operations would never overlap.
                let mean = f64::from(count) / f64::from(per_second);
                (Duration::from_secs_f64(rand::random_range(0.0..2.0 * mean)), CATCH_UP)
            }
            _ => (check.interval, Duration::ZERO),
        };
        let period = period.max(turns::least_write_interval(clients) * count).max(load::write_period(clients));
        if done >= MAX_OPERATIONS || !pace.turn(period, catch_up).await {
            return;
        }
        let backs_off = match turns.work().await {
            Ok(()) | Err(Failure::Aborted(_)) => false,
            Err(Failure::NotStarted(_)) => true,
            Err(_) => !matches!(check.client, DataClient::Commands(_)),
        };
        if backs_off {
            pace.next = pace.next.max(Instant::now() + RETRY_DELAY);
        }
    }
}

/// Whatever happens to the writing clients, these go on. `count` is their number on all nodes.
async fn keep_reading(clients: &Clients, mut turns: Turns<'_>, count: u32, mut pace: Pace) {
    while clients.record.lock().history.operations.len() < MAX_OPERATIONS {
        if !pace.turn(read_period(clients, count), Duration::ZERO).await {
            return;
        }
        match turns.read().await {
            Err(Failure::TooLong) => return,
            Ok(()) | Err(Failure::Aborted(_)) => {}
            Err(_) => pace.next = pace.next.max(Instant::now() + RETRY_DELAY),
        }
    }
}

/// The time between two reads of one of `count` read-only clients.
fn read_period(clients: &Clients, count: u32) -> Duration {
    let check = &clients.check;
    if check.model == Model::Set {
        // They take turns.
        return turns::set_read_interval(clients) * count;
    }
    let is_long_test = clients.record.lock().history.operations.len() >= OPERATIONS_AT_DEFAULT_RATE;
    let slows_down = is_long_test && check.rate.is_some_and(|rate| rate.is_default);
    if slows_down { check.read_interval.max(check.interval) } else { check.read_interval }
}
