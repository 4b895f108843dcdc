//! What a client does in each of its turns while the faults run.

use std::time::{Duration, Instant};

use super::{
    clients::{Client, Clients},
    history::{Completion, Kind, Operation, Phase},
    lists, load,
    queue::{self, Mode},
    registers,
};
use crate::{relay::Failure, scenario::Model};

/// How often a register's client writes although only others can read, which finds a primary that only checks reads.
const BLIND_WRITE_CHANCE: f64 = 0.1;
const DELETE_CHANCE: f64 = 1.0 / 3.0;
const ABANDON_CHANCE: f64 = 0.1;
/// Each abandoned message costs a client its connection or its process.
const ABANDON_PAUSE: Duration = Duration::from_secs(2);
/// These limit the work that the reads of a growing set cause, in the application and in the history.
const VALUES_READ_PER_SECOND: f64 = 10_000.0;
const BYTES_READ_PER_SECOND: f64 = (4 << 20) as f64;
/// Half of what one read may return. The writes before and after the faults need room too.
const LARGE_SET_BYTES: f64 = (16 << 20) as f64;
/// The clients of a set of large values are so slow that its remaining room would last this long.
const LARGE_SET_HORIZON: Duration = Duration::from_secs(60);

/// A value that a client has added to a set, and may delete.
struct Added {
    key: u32,
    value: u64,
    /// Its write has this index in the history, or a later one.
    first_index: usize,
}

/// A client with its keys, and what it remembers between turns.
pub(super) struct Turns<'a> {
    clients: &'a Clients,
    client: Client<'a>,
    keys: Vec<u32>,
    /// The position of its previous read of a register, if that failed.
    failed_at: Option<u64>,
    added: Vec<Added>,
    abandon_after: Instant,
    read_after: Instant,
}

impl<'a> Turns<'a> {
    /// `keys` is not empty.
    pub fn new(clients: &'a Clients, client: Client<'a>, keys: Vec<u32>) -> Self {
        let (client, now) = (client.on(keys[0]), Instant::now());
        Self { clients, client, keys, failed_at: None, added: Vec::new(), abandon_after: now, read_after: now }
    }

    /// One turn of a writing client.
    pub async fn work(&mut self) -> Result<(), Failure> {
        match self.clients.check.model {
            Model::Set => self.change_set().await,
            Model::Register => self.update_register().await,
            Model::ListAppend => {
                let steps = self.clients.record.lock().transactions.next();
                lists::transact(self.clients, self.client, steps, |order| order).await.reply.map(drop)
            }
            Model::Queue => self.use_queue().await,
        }
    }

    /// One turn of a read-only client.
    pub async fn read(&mut self) -> Result<(), Failure> {
        let clients = self.clients;
        match clients.check.model {
            Model::Set if load::is_paced(clients) => self.read_paced().await,
            Model::Set => clients.read_as(self.client, Phase::During).await.map(drop),
            Model::Register => registers::read(clients, self.choose_register(), false).await.reply.map(drop),
            Model::ListAppend => {
                let steps = clients.record.lock().transactions.read_active();
                lists::transact(clients, self.client, steps, |order| order).await.reply.map(drop)
            }
            Model::Queue => Ok(()),
        }
    }

    async fn read_paced(&self) -> Result<(), Failure> {
        let clients = self.clients;
        if !clients.record.lock().load.admits_read(Instant::now()) {
            return Ok(());
        }
        clients.read_as(self.client, Phase::During).await.inspect_err(|_| clients.record.lock().load.hurry())?;
        if let Err(overload) = load::check(clients) {
            let _ = clients.broken.set(overload.to_string());
        }
        Ok(())
    }

    fn on_random_key(&self) -> Client<'a> {
        self.client.on(self.keys[rand::random_range(0..self.keys.len())])
    }

    /// A short stale read shows only on a key that was just written, by this client or by another.
    fn choose_register(&mut self) -> Client<'a> {
        let latest = self.clients.record.lock().latest_key;
        self.client = match rand::random_range(0..3) {
            0 => self.client,
            1 if self.keys.contains(&latest) => self.client.on(latest),
            _ => self.on_random_key(),
        };
        self.client
    }

    async fn update_register(&mut self) -> Result<(), Failure> {
        let (clients, client) = (self.clients, self.choose_register());
        let read = registers::read(clients, client, false).await.reply;
        if !self.should_overwrite(read.is_ok()) {
            return read.map(drop);
        }
        let current = read.ok().and_then(|output| output.values.first()?.parse().ok());
        match current.filter(|_| clients.check.workload.compare_and_set && rand::random_bool(0.5)) {
            Some(expected) => registers::compare_and_set(clients, client, expected).await,
            None => clients.write_value(client).await.map(drop),
        }
    }

    /// A write hides what a register has lost, so none is made while no client can read it.
    fn should_overwrite(&mut self, has_read: bool) -> bool {
        if has_read {
            self.failed_at = None;
            return rand::random_bool(0.5);
        }
        let mut record = self.clients.record.lock();
        let Some(previous) = self.failed_at.replace(record.tick()) else { return false };
        was_read_since(&record.history.operations, previous) && rand::random_bool(BLIND_WRITE_CHANCE)
    }

    async fn change_set(&mut self) -> Result<(), Failure> {
        let (clients, workload) = (self.clients, self.clients.check.workload);
        // Deletes keep a set of large values about half full.
        if !self.added.is_empty() && rand::random_bool(fullness(clients).max(DELETE_CHANCE)) {
            let Added { key, value, first_index } = self.added.swap_remove(rand::random_range(0..self.added.len()));
            // A value that a read has lacked may be lost, which its delete would hide.
            let is_suspect = clients.record.lock().history.was_missed(&value.to_string(), first_index);
            if !is_suspect {
                clients.delete(self.client.on(key), value).await?;
            }
        } else {
            let client = self.on_random_key();
            let first_index = clients.record.lock().history.operations.len();
            let value = clients.write_value(client).await?;
            self.added.extend(workload.deletes.then_some(Added { key: client.key, value, first_index }));
        }
        // Only the session that has written can be held to its writes.
        let reads_back = workload.consistency.is_some_and(|claim| claim.has_read_your_writes());
        if reads_back && Instant::now() >= self.read_after {
            self.read_after = Instant::now() + set_read_interval(clients);
            clients.read_as(self.client, Phase::During).await?;
        }
        Ok(())
    }

    async fn use_queue(&mut self) -> Result<(), Failure> {
        let (clients, client) = (self.clients, self.on_random_key());
        if queue::should_publish(clients) {
            return clients.write_value(client).await.map(drop);
        }
        let may_abandon = clients.check.workload.abandon && Instant::now() >= self.abandon_after;
        let mode = if may_abandon && rand::random_bool(ABANDON_CHANCE) { Mode::Abandon } else { Mode::Acknowledge };
        if mode == Mode::Abandon {
            self.abandon_after = Instant::now() + ABANDON_PAUSE;
        }
        queue::receive(clients, client, mode).await.reply.map(drop)
    }
}

/// The size of a set's large values, or 0.
fn large_set_bytes(clients: &Clients) -> f64 {
    let size = clients.check.workload.value_size.filter(|_| clients.check.model == Model::Set);
    (size.unwrap_or(0) * clients.record.lock().backlog) as f64
}

/// From 0 to just below 1.
fn fullness(clients: &Clients) -> f64 {
    (large_set_bytes(clients) / LARGE_SET_BYTES).min(0.999)
}

/// The least time between two writes of any client, so that a set of large values stays readable.
pub(super) fn least_write_interval(clients: &Clients) -> Duration {
    let size = clients.check.workload.value_size.filter(|_| clients.check.model == Model::Set);
    let room = LARGE_SET_BYTES * (1.0 - fullness(clients));
    LARGE_SET_HORIZON.mul_f64(size.unwrap_or(0) as f64 / room)
}

pub(super) fn set_read_interval(clients: &Clients) -> Duration {
    let for_bytes = large_set_bytes(clients) / BYTES_READ_PER_SECOND;
    let for_values = clients.record.lock().history.size() as f64 / VALUES_READ_PER_SECOND;
    clients.check.read_interval.max(Duration::from_secs_f64(for_values.max(for_bytes)))
}

fn was_read_since(operations: &[Operation], position: u64) -> bool {
    let mut since = operations.iter().rev().take_while(|operation| operation.called > position);
    since.any(|read| read.kind == Kind::Read && read.result == Completion::Ok)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn operation(called: u64, kind: &str, result: &str) -> Operation {
        serde_json::from_value(serde_json::json!({
            "node": "n1", "kind": kind, "value": "1", "result": result,
            "called": called, "returned": called + 1, "start": 0.0, "end": 0.0,
        }))
        .unwrap()
    }

    #[test]
    fn only_a_later_successful_read_allows_a_blind_write() {
        let mut history =
            vec![operation(1, "read", "ok"), operation(5, "read", "unknown"), operation(7, "write", "ok")];
        assert!(!was_read_since(&history, 4));
        history.push(operation(9, "read", "ok"));
        assert!(was_read_since(&history, 4));
    }
}
