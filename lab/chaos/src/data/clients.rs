//! Runs one data check's operations on the nodes, and records them.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    ops::Range,
    time::{Duration, Instant},
};

use tokio::{
    sync::{Mutex, SetOnce},
    time::sleep,
};
use trellis_lab_core::faults::connections::Destination;
use trellis_proto::patience::stretched;

use super::{
    difference::Difference,
    history::{Completion, History, Kind, Operation, Phase, Read, Rules},
    link::Link,
    lists,
    load::{self, Load},
    lookup::{self, Lookups},
    queue, registers,
    replicas::{self, Pods},
    secrets::Redactor,
    text::TextValues,
    transaction::{Generator, Step},
};
use crate::{
    clock::{Clock, Shared},
    environment::mesh,
    observer::Observed,
    payload::Payload,
    relay::{Action, Answer, Failure, Order, Output, Reply},
    scenario::{DataCheck, Model},
};

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A Service may send each attempt to another Pod.
const WRITE_ATTEMPTS: usize = 5;
/// The least timeout of `setup` and of reading a whole set.
const SLOW_COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// Values have nine or ten digits and fit a 32-bit column. A random start keeps them apart from earlier tests'.
const FIRST_VALUES: Range<u64> = 100_000_000..2_000_000_000;
const MAX_ERROR_CHARS: usize = 300;

/// How far the check has come, for the runner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// With what it waits for.
    Preparing(String),
    /// The check cannot work.
    Broken(String),
    /// The commands work. A fixed number of operations shows how the healthy store behaves.
    Sampling,
    Writing,
    Reading(String),
    Finished,
}

pub(super) struct Record {
    pub history: History,
    pub stage: Stage,
    pub transactions: Generator,
    /// About how many of this test's values a queue or a set holds.
    pub backlog: usize,
    /// That of the latest acknowledged write.
    pub latest_key: u32,
    /// With `search`, the end of the latest read's output that had none of the values.
    pub unmatched_output: Option<String>,
    pub load: Load,
    pub lookups: Lookups,
    text: Option<TextValues>,
    /// How often each client has connected.
    sessions: HashMap<u32, u32>,
    position: u64,
    /// The values that were handed out.
    values: Range<u64>,
    /// Where the traced reads connected to.
    destinations: BTreeSet<Destination<IpAddr>>,
    /// How long the latest successful read took.
    read_time: Duration,
}

impl Record {
    pub fn tick(&mut self) -> u64 {
        self.position += 1;
        self.position
    }

    /// Whether a client may have written the value in this test.
    pub(crate) fn is_ours(&self, value: &str) -> bool {
        let number = self.text.as_ref().map_or_else(|| value.parse().ok(), |text| text.number(value));
        number.is_some_and(|number| self.values.contains(&number))
    }

    fn payload(&self, number: u64) -> Payload {
        self.text.as_ref().map_or(Payload::Number(number), |text| Payload::Large(text.value(number)))
    }

    pub(crate) fn next_payload(&mut self) -> Payload {
        let number = self.next_value();
        self.payload(number)
    }

    pub(crate) fn has_ours(&self, values: &[String]) -> bool {
        values.iter().any(|value| self.is_ours(value))
    }

    fn session_of(&self, client: u32) -> u32 {
        self.sessions.get(&client).copied().unwrap_or(0)
    }

    pub(crate) fn next_value(&mut self) -> u64 {
        loop {
            let value = self.values.end;
            self.values.end += 1;
            if !self.history.initial.contains(&value.to_string()) {
                return value;
            }
        }
    }
}

/// What the data checks of a test share.
pub(crate) struct Surroundings {
    pub clock: Clock,
    pub observed: Shared<Observed>,
    pub converge_within: Duration,
}

/// Runs one operation at a time, over a connection of its own.
#[derive(Clone, Copy)]
pub(super) struct Client<'a> {
    pub link: &'a Link,
    /// Unique among all nodes.
    pub number: u32,
    /// The key that its operations address.
    pub key: u32,
}

impl Client<'_> {
    pub fn on(self, key: u32) -> Self {
        Self { key, ..self }
    }
}

pub(super) struct Clients {
    pub check: DataCheck,
    pub links: Vec<Link>,
    pub record: Shared<Record>,
    pub clock: Clock,
    /// Why the history cannot be trusted.
    pub broken: SetOnce<String>,
    token: String,
    observed: Shared<Observed>,
    redactor: Redactor,
    /// Held during a read that must not overlap with another.
    reading: Mutex<()>,
}

impl Clients {
    pub fn new(check: &DataCheck, token: &str, links: &[Link], test: &Surroundings, redactor: Redactor) -> Self {
        let first = rand::random_range(FIRST_VALUES);
        let stage = Stage::Preparing("starting".to_owned());
        let rules = Rules {
            settle: check.settle.as_secs_f64(),
            converge_within: test.converge_within.as_secs_f64(),
            max_staleness: check.max_staleness.map(|limit| limit.as_secs_f64()),
            forbid_dirty_reads: !check.allow_dirty_reads,
            isolation: check.isolation,
            delivery: check.delivery,
            order: check.order,
            consistency: check.workload.consistency,
            may_be_paged: check.searches_text() && !check.looks_up_values(),
        };
        let record = Record {
            history: History { rules, ..History::new(check.model) },
            stage,
            transactions: Generator::new(first),
            backlog: 0,
            latest_key: 0,
            unmatched_output: None,
            load: Load::default(),
            lookups: Lookups::default(),
            text: check.searches_text().then(|| TextValues::new(token)),
            sessions: HashMap::new(),
            position: 0,
            values: first..first,
            destinations: BTreeSet::new(),
            read_time: Duration::ZERO,
        };
        Self {
            check: check.clone(),
            links: links.to_vec(),
            record: Shared::new(record),
            broken: SetOnce::new(),
            token: token.to_owned(),
            clock: test.clock.clone(),
            observed: test.observed.clone(),
            redactor,
            reading: Mutex::default(),
        }
    }

    /// The node's writing client with this index, counted from 0.
    pub fn writer<'a>(&self, link: &'a Link, index: u32) -> Client<'a> {
        self.client(link, 2 * index)
    }

    /// A client that never waits for a write, and whose slow reads hold up none.
    pub fn reader<'a>(&self, link: &'a Link, index: u32) -> Client<'a> {
        self.client(link, 2 * index + 1)
    }

    pub(crate) fn is_reader(&self, number: u32) -> bool {
        (number / self.links.len() as u32) % 2 == 1
    }

    fn client<'a>(&self, link: &'a Link, position: u32) -> Client<'a> {
        let node = self.links.iter().take_while(|other| other.node != link.node).count();
        Client { link, number: position * self.links.len() as u32 + node as u32, key: 0 }
    }

    /// Returns the shard of each key, if the driver knows it.
    pub async fn set_up(&self, link: &Link) -> Result<Vec<usize>, Failure> {
        let reader = self.reader(link, 0);
        let order = Order { timeout: self.slow_timeout(), ..self.order(reader, Action::Setup) };
        self.call(reader, order).await.reply.map(|output| output.shards)
    }

    /// The node's first client, on a random key.
    fn first_writer<'a>(&self, link: &'a Link) -> Client<'a> {
        self.writer(link, 0).on(rand::random_range(0..self.check.workload.keys))
    }

    pub async fn write(&self, link: &Link) -> Result<String, Failure> {
        self.write_as(self.first_writer(link)).await
    }

    /// Writes a new value, which conflicts with no other. Names it for a message if it was acknowledged.
    pub(crate) async fn write_as(&self, client: Client<'_>) -> Result<String, Failure> {
        if self.check.model == Model::ListAppend {
            let steps = self.record.lock().transactions.append();
            return lists::transact(self, client, steps, |order| order).await.reply.map(|_| "an element".to_owned());
        }
        let number = self.write_value(client).await?;
        Ok(self.record.lock().payload(number).to_string())
    }

    /// Adds, stores or publishes a new value.
    pub(crate) async fn write_value(&self, client: Client<'_>) -> Result<u64, Failure> {
        let value = self.record.lock().next_value();
        let payload = self.record.lock().payload(value);
        let index = self.begin(client, Kind::Write, payload.to_string(), Vec::new());
        let reply = self.call(client, self.order(client, Action::Write { value: payload })).await.reply;
        self.end(index, &reply, |_, _| ());
        reply?;
        let mut record = self.record.lock();
        record.backlog += 1;
        record.latest_key = client.key;
        Ok(value)
    }

    /// Removes a value from a set.
    pub async fn delete(&self, client: Client<'_>, value: u64) -> Result<(), Failure> {
        let index = self.begin(client, Kind::Delete, value.to_string(), Vec::new());
        let reply = self.call(client, self.order(client, Action::Delete { value: Payload::Number(value) })).await.reply;
        self.end(index, &reply, |_, _| ());
        reply?;
        self.record.lock().backlog -= 1;
        Ok(())
    }

    /// A write that no read follows, so it is no operation of the history.
    pub(crate) async fn write_unrecorded(&self, link: &Link) -> Result<(), Failure> {
        let action = match self.check.model {
            Model::ListAppend => Action::Txn { steps: self.record.lock().transactions.append() },
            _ => Action::Write { value: self.record.lock().next_payload() },
        };
        let client = self.first_writer(link);
        self.call(client, self.order(client, action)).await.reply.map(drop)
    }

    /// Makes a few attempts, each with a new value.
    pub(crate) async fn write_until_acknowledged(&self, link: &Link) -> Result<String, Failure> {
        for _ in 1..WRITE_ATTEMPTS {
            match self.write(link).await {
                Err(failure) if failure.is_error_reply() => sleep(RETRY_DELAY).await,
                result => return result,
            }
        }
        self.write(link).await
    }

    /// Has the node's first reader read.
    pub async fn read(&self, link: &Link, phase: Phase) -> Result<Vec<String>, Failure> {
        self.read_as(self.reader(link, 0), phase).await
    }

    /// Reads all that the store has, and records the result.
    pub(crate) async fn read_as(&self, reader: Client<'_>, phase: Phase) -> Result<Vec<String>, Failure> {
        let (link, model) = (reader.link, self.check.model);
        let is_paced = model == Model::Set && load::is_paced(self);
        let takes_turns = is_paced && phase != Phase::During && self.record.lock().load.is_contended();
        let _turn = if takes_turns { Some(self.reading.lock().await) } else { None };
        let called = self.record.lock().tick();
        let (start, began) = (self.clock.now(), Instant::now());
        let Answer { reply, mut destinations, .. } = match model {
            Model::ListAppend => lists::read_all(self, reader).await,
            Model::Queue => queue::drain(self, reader).await,
            Model::Register => registers::read_all(self, reader, phase).await,
            Model::Set if self.check.looks_up_values() => lookup::read_all(self, reader).await,
            Model::Set => self.call(reader, self.read_order(reader, phase)).await,
        };
        if !destinations.is_empty() && mesh::hides_reads(&self.observed.lock().history.objects, &link.node) {
            destinations.clear();
        }
        let values = reply.map(|output| output.values);
        let accepted = destinations.iter().filter(|destination| destination.accepted).copied().collect();
        let pods = replicas::reached(&self.observed.lock().history.objects, &accepted);
        let unreachable = &replicas::reached(&self.observed.lock().history.objects, &destinations) - &pods;
        let mut record = self.record.lock();
        record.destinations.extend(destinations);
        let difference = match &values {
            Ok(values) if model == Model::Set && phase != Phase::Before => {
                Difference::of(&record.history, values, called)
            }
            Ok(_) if phase == Phase::After => Difference::outstanding(&record.history, &link.node, called),
            _ => Difference::default(),
        };
        if values.is_ok() {
            record.read_time = began.elapsed();
        }
        if is_paced && values.is_ok() {
            record.load.add_read(began.elapsed());
        }
        let (node, end, failure) = (link.node.clone(), self.clock.now(), values.as_ref().err().cloned());
        let (client, session) = (reader.number, record.session_of(reader.number));
        let shown = if self.check.searches_text() { values.as_ref().ok().map(Vec::len) } else { None };
        let read =
            Read { node, client, session, phase, called, start, end, pods, unreachable, failure, difference, shown };
        record.history.reads.push(read);
        values
    }

    /// The Pods that could have answered the traced reads.
    pub fn replicas(&self) -> Pods {
        let destinations = self.record.lock().destinations.clone();
        replicas::all(&self.observed.lock().history.objects, &destinations)
    }

    pub(crate) fn replicas_behind_affinity(&self) -> Pods {
        let destinations = self.record.lock().destinations.clone();
        replicas::behind_affinity(&self.observed.lock().history.objects, &destinations)
    }

    /// Pods get other addresses in the faults.
    pub(crate) fn forget_destinations(&self) {
        self.record.lock().destinations.clear();
    }

    /// An upper limit for one round of the final writes and reads.
    pub(crate) fn round_limit(&self) -> Duration {
        (2 * self.check.timeout + RETRY_DELAY) * WRITE_ATTEMPTS as u32 + 4 * self.slow_timeout()
    }

    fn read_order(&self, reader: Client<'_>, phase: Phase) -> Order {
        let order = Order { key: None, ..self.order(reader, Action::Read) };
        if phase != Phase::During {
            return Order { trace: true, timeout: self.slow_timeout(), ..order };
        }
        // A read that a fault has left hanging must not keep its node from reading for long.
        Order { timeout: (4 * self.record.lock().read_time).clamp(order.timeout, self.slow_timeout()), ..order }
    }

    pub fn order(&self, client: Client<'_>, action: Action) -> Order {
        Order {
            token: self.token.clone(),
            client: client.number,
            key: self.key_of(client).filter(|_| action != Action::Setup),
            action,
            value_size: self.check.workload.value_size,
            timeout: self.check.timeout,
            trace: false,
        }
    }

    fn key_of(&self, client: Client<'_>) -> Option<u32> {
        (self.check.workload.keys > 1).then_some(client.key)
    }

    pub(crate) fn slow_timeout(&self) -> Duration {
        self.check.timeout.max(stretched(SLOW_COMMAND_TIMEOUT))
    }

    /// The answer is free of secrets.
    pub async fn call(&self, client: Client<'_>, order: Order) -> Answer {
        let is_read = matches!(order.action, Action::Read | Action::Lookup { .. });
        let mut answer = client.link.call(order).await;
        if answer.starts_session {
            *self.record.lock().sessions.entry(client.number).or_default() += 1;
        }
        match &mut answer.reply {
            Ok(output) if self.check.searches_text() => {
                let lines = std::mem::take(&mut output.values);
                let mut record = self.record.lock();
                output.values = record.text.iter().flat_map(|text| text.find(&lines)).collect();
                if output.values.is_empty() && is_read {
                    record.unmatched_output = Some(last_words(&self.redactor.apply(&lines.join("\n"))));
                }
            }
            Ok(output) => {
                let record = self.record.lock();
                for value in output.values.iter_mut().filter(|value| !record.is_ours(value)) {
                    *value = self.redactor.apply(value);
                }
            }
            Err(Failure::Protocol(why)) => {
                *why = self.redactor.apply(why).chars().take(MAX_ERROR_CHARS).collect();
                let _ = self.broken.set(format!("on {}, {why}", client.link.node));
            }
            Err(
                Failure::Exited { output: text, .. }
                | Failure::Refused(text)
                | Failure::Aborted(text)
                | Failure::Uncertain(text),
            ) => *text = last_words(&self.redactor.apply(text)),
            Err(_) => {}
        }
        answer
    }

    /// An operation is recorded before it is sent, and stays unknown if the test ends during it.
    pub fn begin(&self, client: Client<'_>, kind: Kind, value: String, steps: Vec<Step>) -> usize {
        let mut record = self.record.lock();
        let (called, start) = (record.tick(), self.clock.now());
        let session = record.session_of(client.number);
        let key = self.key_of(client).map(|key| key.to_string()).unwrap_or_default();
        let begun = Operation::begun(client.link.node.clone(), kind, value, called, start);
        record.history.operations.push(Operation { client: client.number, session, key, steps, ..begun });
        record.history.operations.len() - 1
    }

    /// `store` copies the result of a successful operation.
    pub fn end(&self, index: usize, reply: &Reply, store: impl FnOnce(&mut Operation, &Output)) {
        let mut record = self.record.lock();
        let returned = record.tick();
        let session = record.session_of(record.history.operations[index].client);
        let operation = &mut record.history.operations[index];
        operation.session = session;
        operation.returned = returned;
        operation.end = self.clock.now();
        operation.result = reply.as_ref().map_or_else(Failure::completion, |_| Completion::Ok);
        match reply {
            Ok(output) => store(operation, output),
            Err(Failure::NotStarted(_)) => {}
            Err(failure) => operation.error = Some(failure.to_string()),
        }
    }
}

/// The end of a command's output, on one line.
pub(super) fn last_words(output: &str) -> String {
    let line = output.split_whitespace().collect::<Vec<_>>().join(" ");
    match line.chars().count().checked_sub(MAX_ERROR_CHARS) {
        Some(excess) => "...".chars().chain(line.chars().skip(excess)).collect(),
        None if line.is_empty() => "no output".to_owned(),
        None => line,
    }
}
