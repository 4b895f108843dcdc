//! The writes and reads after healing. Every read is recorded, and [`Ending`] decides when there are enough.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use super::{
    checker::ending::{Ending, LOSS_DELAY, MARKER_WRITES, Pending},
    clients::{Clients, Stage},
    history::{FinalRead, Phase},
    link::Link,
};
use crate::{
    relay::Failure,
    scenario::{DataClient, Model},
};

const ROUND_DELAY: Duration = Duration::from_millis(500);
/// Between rounds while only their number is lacking.
const SHORT_DELAY: Duration = Duration::from_millis(20);

pub(super) async fn run(clients: &Clients) {
    let mut unwritten: Vec<&Link> = clients.links.iter().collect();
    let mut last_read = None;
    clients.forget_destinations();
    clients.record.lock().history.healed = clients.clock.now();
    for link in clients.links.iter().cycle() {
        // A write would hide what a register has lost.
        if clients.check.model != Model::Register || last_read.is_some() {
            let writes = join_all(unwritten.iter().map(|link| clients.write_until_acknowledged(link))).await;
            let failed = unwritten.into_iter().zip(writes).filter(|(_, write)| write.is_err());
            unwritten = failed.map(|(link, _)| link).collect();
        }
        while last_read.is_some() && needs_more_writes(clients) {
            let writes = join_all(clients.links.iter().map(|link| clients.write(link))).await;
            if writes.iter().any(Result::is_err) {
                break;
            }
        }
        write_markers(clients).await;
        let covers = clients.record.lock().tick();
        let reads = join_all(clients.links.iter().map(|link| clients.read(link, Phase::After))).await;
        if let Some(values) = reads.into_iter().find_map(Result::ok) {
            let values = if clients.check.model == Model::ListAppend { Vec::new() } else { values };
            last_read = Some(FinalRead::Done { values, covers });
        } else if matches!(clients.check.client, DataClient::Preset(_)) {
            // A database that lost everything also lost the preset's table. The user's setup might delete data.
            let _ = clients.set_up(link).await;
        }
        let Some(delay) = next_round(clients) else { break };
        sleep(delay).await;
    }
    let has_written = unwritten.len() < clients.links.len();
    let relapse = if has_written { write_once_more(clients).await.err() } else { None };
    let history = &mut clients.record.lock().history;
    history.final_read = last_read.unwrap_or_else(|| FinalRead::Missing("no read succeeded".to_owned()));
    history.relapse = relapse;
    history.finished = true;
}

/// The final reads take a while, and the store must still accept writes after them.
async fn write_once_more(clients: &Clients) -> Result<(), Failure> {
    let deadline = clients.record.lock().history.deadline().max(clients.clock.now() + LOSS_DELAY);
    loop {
        let writes = join_all(clients.links.iter().map(|link| clients.write_unrecorded(link))).await;
        let Some(Err(failure)) = writes.into_iter().reduce(Result::or) else { return Ok(()) };
        if clients.clock.now() >= deadline {
            return Err(failure);
        }
        clients.record.lock().stage = Stage::Reading(format!("write fails again: {failure}"));
        sleep(ROUND_DELAY).await;
    }
}

/// The readers write them, because the writers may still be connected to a deposed primary.
async fn write_markers(clients: &Clients) {
    if !Ending::of(&clients.record.lock().history).needs_marker_writes(clients.clock.now()) {
        return;
    }
    for _ in 0..MARKER_WRITES.div_ceil(clients.links.len()) {
        let reader = |link| clients.reader(link, 0).on(rand::random_range(0..clients.check.workload.keys));
        let writes = join_all(clients.links.iter().map(|link| clients.write_as(reader(link)))).await;
        if writes.iter().any(Result::is_err) {
            return;
        }
    }
}

fn needs_more_writes(clients: &Clients) -> bool {
    Ending::of(&clients.record.lock().history).needs_more_writes(clients.clock.now())
}

fn next_round(clients: &Clients) -> Option<Duration> {
    let (replicas, behind_affinity) = (clients.replicas(), clients.replicas_behind_affinity());
    let mut record = clients.record.lock();
    record.history.replicas = replicas;
    record.history.behind_affinity = behind_affinity;
    let pending = Ending::of(&record.history).pending(clients.clock.now())?;
    record.stage = Stage::Reading(pending.to_string());
    Some(if pending == Pending::MoreReads { SHORT_DELAY } else { ROUND_DELAY })
}
