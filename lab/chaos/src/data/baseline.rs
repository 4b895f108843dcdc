//! Before the first fault: prove that the commands work on every node, and record what the store holds.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use futures::future::join_all;
use tokio::time::sleep;
use trellis_proto::patience::stretched;

use super::{
    checker::{
        ending::{MAX_READS, READS_PER_REPLICA},
        reliability::BASELINE_OPERATIONS,
    },
    clients::{Clients, RETRY_DELAY, Stage},
    difference,
    history::{Kind, Phase, quoted},
    keys::Keys,
    link::Link,
    load::{self, Overload},
    queue,
};
use crate::{relay::Failure, scenario::Model};

/// How long the commands of a check with `search` may fail. They address an application that is healthy already.
const COMMAND_PATIENCE: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("on {node}, {failure}")]
    Absent { node: String, failure: Failure },
    #[error("{command} fails on {node}: {failure}")]
    Command { command: &'static str, node: String, failure: Failure },
    #[error("read on {node} lacks {marker}, which was just written; it printed {printed}")]
    NotReadBack { node: String, marker: String, printed: String },
    #[error("read on {node} must print only the value that was written last, but it printed {printed}")]
    NotOneValue { node: String, printed: String },
    #[error("read showed {before} values, and then only {after}; it must print all of them each time")]
    Forgets { before: usize, after: usize },
    #[error(transparent)]
    Overload(#[from] Overload),
}

impl Obstacle {
    fn command(command: &'static str, link: &Link) -> impl FnOnce(Failure) -> Self {
        let node = link.node.clone();
        move |failure| match failure {
            Failure::NotStarted(_) => Self::Absent { node, failure },
            _ => Self::Command { command, node, failure },
        }
    }

    fn is_permanent(&self) -> bool {
        matches!(self, Self::Command { failure, .. } if failure.is_permanent())
    }
}

/// Retries until it succeeds, unless a command cannot run at all.
pub(super) async fn establish(clients: &Clients) -> Result<Keys, Obstacle> {
    let first = &clients.links[0];
    let shards =
        retry(clients, || async move { clients.set_up(first).await.map_err(Obstacle::command("setup", first)) })
            .await?;
    if clients.check.model == Model::Queue {
        let clear = || async move {
            queue::clear(clients, clients.reader(first, 0)).await.map_err(Obstacle::command("receive", first))
        };
        retry(clients, clear).await?;
    }
    if clients.check.model == Model::Register {
        initialize_registers(clients, first).await?;
    }
    let nodes = clients.links.iter().map(|link| retry(clients, move || write_and_read(clients, link)));
    futures::future::try_join_all(nodes).await?;
    clients.record.lock().stage = Stage::Sampling;
    for _ in 0..BASELINE_OPERATIONS.div_ceil(clients.links.len()) {
        join_all(clients.links.iter().map(|link| clients.write(link))).await;
        read_on_every_node(clients).await;
    }
    while has_unread_replica(clients) {
        read_on_every_node(clients).await;
    }
    if clients.check.searches_text() {
        retry(clients, || read_again(clients, first)).await?;
    }
    load::probe(clients, first).await?;
    Ok(Keys::new(clients.check.workload.keys, &shards))
}

/// Writes every key. A store that is not linearizable may still return the earlier values, so the history lists them.
async fn initialize_registers(clients: &Clients, link: &Link) -> Result<(), Obstacle> {
    if clients.check.workload.consistency.is_some() {
        // The read of a register that does not exist yet may fail.
        let earlier = clients.read(link, Phase::Before).await.unwrap_or_default();
        clients.record.lock().history.initial.extend(earlier);
    }
    for key in 0..clients.check.workload.keys {
        let writer = clients.writer(link, 0).on(key);
        retry(clients, || async move { clients.write_value(writer).await.map_err(Obstacle::command("write", link)) })
            .await?;
    }
    Ok(())
}

/// A read that consumes what it prints would look like a store that has lost it.
async fn read_again(clients: &Clients, link: &Link) -> Result<(), Obstacle> {
    let before = clients.record.lock().history.reads.iter().filter_map(|read| read.shown).max().unwrap_or(0);
    let after = clients.read(link, Phase::Before).await.map_err(Obstacle::command("read", link))?.len();
    if after < before { Err(Obstacle::Forgets { before, after }) } else { Ok(()) }
}

async fn read_on_every_node(clients: &Clients) {
    for values in join_all(clients.links.iter().map(|link| clients.read(link, Phase::Before))).await {
        add_initial(clients, &values.unwrap_or_default());
    }
}

async fn retry<T, F>(clients: &Clients, attempt: impl Fn() -> F) -> Result<T, Obstacle>
where
    F: Future<Output = Result<T, Obstacle>>,
{
    let mut failing_since = None;
    loop {
        match attempt().await {
            Err(obstacle) if !obstacle.is_permanent() => {
                if clients.check.searches_text() && !matches!(obstacle, Obstacle::Absent { .. }) {
                    let since: &Instant = failing_since.get_or_insert_with(Instant::now);
                    if since.elapsed() > stretched(COMMAND_PATIENCE) {
                        return Err(obstacle);
                    }
                }
                // The runner takes any stage after sampling for its end.
                let mut record = clients.record.lock();
                if record.stage != Stage::Sampling {
                    record.stage = Stage::Preparing(obstacle.to_string());
                }
            }
            finished => return finished,
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Any value of this test counts as read back, so that a replica may lag.
async fn write_and_read(clients: &Clients, link: &Link) -> Result<(), Obstacle> {
    let marker = clients.write_until_acknowledged(link).await.map_err(Obstacle::command("write", link))?;
    let values = clients.read(link, Phase::Before).await.map_err(Obstacle::command("read", link))?;
    let (node, lines) = (link.node.clone(), values.len());
    let is_read_back = match clients.check.model {
        Model::Set => clients.record.lock().has_ours(&values),
        Model::Register => {
            let record = clients.record.lock();
            lines == clients.check.workload.keys as usize && values.iter().all(|value| record.is_ours(value))
        }
        Model::ListAppend => !values.is_empty(),
        // Another node may have received the message.
        Model::Queue => {
            let record = clients.record.lock();
            record.history.operations.iter().any(|receive| receive.kind == Kind::Read && record.is_ours(&receive.value))
        }
    };
    match clients.check.model {
        Model::Register if !is_read_back => Err(Obstacle::NotOneValue { node, printed: describe(&values) }),
        _ if !is_read_back => {
            let printed = clients.record.lock().unmatched_output.clone().unwrap_or_else(|| describe(&values));
            Err(Obstacle::NotReadBack { node, marker, printed })
        }
        _ => {
            add_initial(clients, &values);
            Ok(())
        }
    }
}

/// Output without a value of this test may be an error message, and is not taken for data.
fn add_initial(clients: &Clients, values: &[String]) {
    let mut record = clients.record.lock();
    if clients.check.model != Model::Set || !record.has_ours(values) {
        return;
    }
    for (value, copies) in difference::count(values) {
        if !record.is_ours(value) {
            record.history.initial.insert(value.to_owned());
            if copies > 1 {
                let most = record.history.initial_repeated.entry(value.to_owned()).or_default();
                *most = copies.max(*most);
            }
        }
    }
}

/// The reads may go only to a primary, or stay with one Pod, so the attempts are limited.
fn has_unread_replica(clients: &Clients) -> bool {
    let replicas = clients.replicas();
    let record = clients.record.lock();
    let reads = &record.history.reads;
    let reached: BTreeSet<&String> = reads.iter().flat_map(|read| read.pods.union(&read.unreachable)).collect();
    reads.len() < MAX_READS.min(READS_PER_REPLICA * replicas.len()) && replicas.iter().any(|pod| !reached.contains(pod))
}

fn describe(values: &[String]) -> String {
    match values {
        [] => "nothing".to_owned(),
        [only] => quoted(only),
        [first, ..] => format!("{} lines, first {}", values.len(), quoted(first)),
    }
}
