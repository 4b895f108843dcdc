//! Reads and conditional writes are linearizable.
//!
//! One client per member reads a ConfigMap and updates it on the condition that its resourceVersion is unchanged.
//! Every value is written once, so this is a compare-and-swap register, which the WGL checker of `todc-utils` checks.
//! Each operation is one call to one member, so they use the gRPC methods: `Api` would retry.
//! The clients move to a new register regularly, because the search is exponential in the worst case.

use std::{collections::BTreeMap, time::Duration};

use serde_json::{Value, json};
use todc_utils::{
    linearizability::{
        WGLChecker,
        history::{Action, History},
    },
    specifications::Specification,
};
use tonic::{Code, Status};
use trellis_client::key_of;
use trellis_model::{Resource, Typed, k8s_openapi::api::core::v1::ConfigMap};
use trellis_proto::{
    api::{CreateRequest, GetRequest, ObjectReply, UpdateRequest},
    client::request_id,
    patience::stretched,
    status::details,
};

use super::{Outcome, Violation};
use crate::{
    checks::canary::NAMESPACE,
    clock::{Clock, Seconds, Shared},
    environment::members::{Member, once},
    record::{Entry, Operation},
};

pub(crate) const NAME: &str = "Reads and conditional writes linearizable";
const PERIOD: Duration = Duration::from_millis(150);
const OPERATIONS_PER_REGISTER: usize = 100;

#[derive(Clone, Debug, Default)]
pub(crate) struct Log {
    pub entries: Vec<Entry>,
    /// The revisions of the successful swaps.
    pub revisions: Vec<u64>,
    position: u64,
}

impl Log {
    /// When the operations began that the member answered.
    pub(crate) fn answers_of(&self, member: &str) -> Vec<Seconds> {
        let answered = self.entries.iter().filter(|entry| entry.member == member && entry.returned.is_some());
        answered.map(|entry| entry.at).collect()
    }

    fn tick(&mut self) -> u64 {
        self.position += 1;
        self.position
    }
}

/// A register's value and revision.
type Version = (u64, u64);

pub(crate) struct Client {
    pub member: Member,
    pub clock: Clock,
    pub log: Shared<Log>,
}

impl Client {
    pub async fn run(self) {
        let (mut current, mut known) = (None, None);
        loop {
            tokio::time::sleep(stretched(PERIOD).mul_f64(2.0 * rand::random::<f64>())).await;
            let latest = self.log.lock().entries.len() / OPERATIONS_PER_REGISTER;
            // A member without quorum cannot create the next register, and is asked for the old one meanwhile.
            if current != Some(latest) && self.create(latest).await {
                (current, known) = (Some(latest), None);
            }
            let Some(register) = current else { continue };
            // After a failure the client only reads, which keeps the number of unknown swaps small.
            known = match known {
                Some(version) if rand::random() => self.swap(register, version).await,
                _ => self.read(register).await,
            };
        }
    }

    async fn create(&self, register: usize) -> bool {
        let (key, json) = (register_key(register), manifest(register, 0, None).to_string().into());
        let request = CreateRequest { key, json, request_id: request_id(), dry_run: false };
        let created = once(self.member.connection.resources().create(request)).await;
        created.err().is_none_or(|status| has_reason(&status, "AlreadyExists"))
    }

    async fn read(&self, register: usize) -> Option<Version> {
        let (called, at) = (self.log.lock().tick(), self.clock.now());
        let request = GetRequest { key: register_key(register), ..GetRequest::default() };
        let version = match once(self.member.connection.resources().get(request)).await {
            Ok(reply) => version_of(&reply),
            Err(status) if status.code() == Code::NotFound => None,
            // A failed read has no effect.
            Err(_) => return None,
        };
        let mut log = self.log.lock();
        let (operation, returned) = (Operation::Read(version.map(|(value, _)| value)), Some(log.tick()));
        log.entries.push(Entry { register, member: self.member.name.clone(), operation, at, called, returned });
        version
    }

    async fn swap(&self, register: usize, (from, revision): Version) -> Option<Version> {
        // It is logged first, in case the test ends during the call.
        let (index, to) = {
            let mut log = self.log.lock();
            let called = log.tick();
            let (member, operation) = (self.member.name.clone(), Operation::Unknown { from, to: called });
            log.entries.push(Entry { register, member, operation, at: self.clock.now(), called, returned: None });
            (log.entries.len() - 1, called)
        };
        let json = manifest(register, to, Some(revision)).to_string().into();
        let request =
            UpdateRequest { key: register_key(register), json, request_id: request_id(), ..UpdateRequest::default() };
        let (operation, version) = match once(self.member.connection.resources().update(request)).await {
            // The reply to a write that the member retried may show a later version.
            Ok(reply) => (Operation::Swapped { from, to }, version_of(&reply)),
            Err(status) if has_reason(&status, "Conflict") => (Operation::Conflict { from }, None),
            Err(_) => return None,
        };
        let mut log = self.log.lock();
        let returned = Some(log.tick());
        (log.entries[index].operation, log.entries[index].returned) = (operation, returned);
        log.revisions.extend(version.map(|(_, revision)| revision));
        version
    }
}

fn has_reason(status: &Status, reason: &str) -> bool {
    details(status).is_some_and(|details| details.reason == reason)
}

fn register_key(register: usize) -> Option<trellis_proto::api::ObjectKey> {
    Some(key_of(Resource::ConfigMap, NAMESPACE, &format!("register-{register}")))
}

fn manifest(register: usize, value: u64, revision: Option<u64>) -> Value {
    let mut metadata = json!({"name": format!("register-{register}")});
    if let Some(revision) = revision {
        metadata["resourceVersion"] = json!(revision.to_string());
    }
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"value": value.to_string()}})
}

fn version_of(reply: &ObjectReply) -> Option<Version> {
    let object = reply.object.as_ref()?;
    let data = ConfigMap::from_json(&object.json).ok()?.data?;
    Some((data.get("value")?.parse().ok()?, object.revision))
}

struct Register;

impl Specification for Register {
    /// `None` after [`Operation::End`].
    type State = Option<u64>;
    type Operation = Operation;

    fn init() -> Option<u64> {
        Some(0)
    }

    fn apply(operation: &Operation, state: &Option<u64>) -> (bool, Option<u64>) {
        let Some(value) = *state else { return (matches!(operation, Operation::Unknown { .. }), None) };
        match *operation {
            Operation::Read(read) => (read == Some(value), *state),
            Operation::Swapped { from, to } | Operation::Unknown { from, to } => (from == value, Some(to)),
            Operation::Conflict { from } => (from != value, *state),
            Operation::End => (true, None),
        }
    }
}

/// An operation with its positions in the order of all calls and returns.
struct Timed<T> {
    operation: T,
    called: u64,
    returned: u64,
}

/// The WGL search, which is exponential in the number of concurrent operations.
fn has_valid_order<S: Specification>(operations: impl Iterator<Item = Timed<S::Operation>>) -> bool {
    // Each operation is a process of its own, because a client goes on while its unknown write is outstanding.
    let mut actions = Vec::new();
    for (process, timed) in operations.enumerate() {
        actions.push((timed.called, process, Action::Call(timed.operation.clone())));
        actions.push((timed.returned, process, Action::Response(timed.operation)));
    }
    actions.sort_by_key(|(position, ..)| *position);
    let actions = actions.into_iter().map(|(_, process, action)| (process, action)).collect();
    WGLChecker::<S>::is_linearizable(History::from_actions(actions))
}

fn is_linearizable(entries: &[&Entry]) -> bool {
    let timed = |entry: &&Entry| Timed {
        operation: entry.operation,
        called: entry.called,
        returned: entry.returned.unwrap_or(u64::MAX),
    };
    let end = Timed { operation: Operation::End, called: u64::MAX - 2, returned: u64::MAX - 1 };
    has_valid_order::<Register>(entries.iter().map(timed).chain([end]))
}

pub(crate) fn check(log: &Log) -> Outcome {
    if log.entries.is_empty() {
        return Outcome::not_run(NAME, "no operation was answered");
    }
    let mut registers: BTreeMap<usize, Vec<&Entry>> = BTreeMap::new();
    log.entries.iter().for_each(|entry| registers.entry(entry.register).or_default().push(entry));
    let violation = |(register, entries): (&usize, &Vec<&Entry>)| {
        let message = format!("The operations on register-{register} have no valid order; see logs/operations.jsonl.");
        Violation { until: entries.last().map(|entry| entry.at), ..Violation::at(entries[0].at, message) }
    };
    let violations = registers.iter().filter(|(_, entries)| !is_linearizable(entries)).map(violation).collect();
    let unknown = log.entries.iter().filter(|entry| entry.returned.is_none()).count();
    Outcome::new(NAME, format!("{} operations, {unknown} of them without an answer", log.entries.len()), violations)
}

#[cfg(test)]
mod tests {
    use super::{Operation::*, *};

    fn history(operations: &[(Operation, u64, u64)]) -> Outcome {
        let entry = |&(operation, called, returned): &(Operation, u64, u64)| {
            let returned = (!matches!(operation, Unknown { .. })).then_some(returned);
            Entry { register: 0, member: String::new(), operation, at: 0.0, called, returned }
        };
        check(&Log { entries: operations.iter().map(entry).collect(), ..Log::default() })
    }

    #[test]
    fn a_stale_read_fails_unless_it_overlaps_the_write() {
        history(&[(Swapped { from: 0, to: 7 }, 1, 3), (Read(Some(0)), 2, 4)]).assert_passes();
        history(&[(Swapped { from: 0, to: 7 }, 1, 2), (Read(Some(0)), 3, 4)]).assert_fails("register-0");
        history(&[(Read(None), 1, 2)]).assert_fails("register-0");
    }

    #[test]
    fn exactly_one_of_two_competing_swaps_succeeds() {
        history(&[(Swapped { from: 0, to: 7 }, 1, 3), (Conflict { from: 0 }, 2, 4)]).assert_passes();
        history(&[(Swapped { from: 0, to: 7 }, 1, 3), (Swapped { from: 0, to: 8 }, 2, 4)]).assert_fails("register-0");
        history(&[(Conflict { from: 0 }, 1, 2)]).assert_fails("register-0");
    }

    #[test]
    fn an_unanswered_swap_happens_late_or_never_but_is_not_undone() {
        let unknown = (Unknown { from: 0, to: 7 }, 1, 0);
        history(&[unknown, (Swapped { from: 0, to: 8 }, 2, 3)]).assert_passes();
        history(&[unknown, (Read(Some(0)), 2, 3), (Read(Some(7)), 4, 5)]).assert_passes();
        history(&[unknown, (Read(Some(7)), 2, 3), (Read(Some(0)), 4, 5)]).assert_fails("register-0");
    }
}
