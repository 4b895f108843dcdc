//! Pairs the invocations of a Jepsen history with their completions. The order of the entries is real time.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::{
    Entries,
    ambiguity::Audit,
    edn::Parser,
    entries::Entry,
    finish::{self, Drains},
    nemesis::Nemesis,
    payload::{Decoder, Function, Payload},
    value::{Value, shorten},
};
use crate::{
    Seconds,
    file::{Claims, Located, Problem},
    history::{
        Completion, FinalRead, History, MAX_OPERATIONS, Operation, Phase, Read,
        difference::Difference,
        failure::Failure,
        transaction::{self, Step},
    },
    imported::Imported,
};

/// Each read of a set is compared with every operation before it.
const MAX_COMPARISONS: usize = 2_000_000_000;
/// A first time beyond this is a date, and not the time since the start of the test.
const MAX_FIRST_NANOSECONDS: u64 = 86_400 * 1_000_000_000;

struct Process {
    client: u32,
    session: u32,
    invoked: Option<Invocation>,
}

struct Invocation {
    function: Function,
    target: Target,
}

enum Target {
    /// Its index in the history.
    Operation(usize),
    /// It joins the history when it completes.
    SetRead(Box<Read>),
}

#[derive(Default)]
struct Importer {
    decoder: Decoder,
    history: History,
    imported: Imported,
    processes: HashMap<String, Process>,
    nemesis: Nemesis,
    drains: Drains,
    /// The index of the write of each element of a set or a queue.
    elements: HashMap<String, usize>,
    removed: HashSet<String>,
    appended: HashSet<(u64, u64)>,
    comparisons: usize,
    position: u64,
    now: Seconds,
}

/// Unless a model is claimed, the first operation that only one model has decides.
pub(crate) fn read(mut entries: Entries<'_>, claims: &Claims) -> Result<History, Located> {
    let model = claims.model;
    let detected = entries.clone().find(Decoder::detect)?;
    let detected = detected.filter(|decoder| model.is_none_or(|model| model == decoder.model));
    let Some(decoder) = detected.or(model.map(Decoder::new)) else {
        let other = entries.find(|entry| (entry.function.name() != Some("read")).then(|| unsupported(entry)))?;
        return Err(other.unwrap_or_else(|| Problem::NoModel.nowhere()));
    };
    // Elle also accepts a history of completions alone.
    let has_invocations = entries.clone().find(|entry| entry.result.is_none().then_some(()))?.is_some();
    let first_time = entries.clone().find(|entry| Some(entry.nanoseconds))?.flatten();
    let origin = first_time.map(|first| if first > MAX_FIRST_NANOSECONDS { first } else { 0 });

    let mut importer = Importer::new(decoder);
    let mut audit = Audit::default();
    if let Some(Ok(initial)) = claims.initial.as_deref().map(|text| Parser::new(text, 0).value(0)) {
        audit.allow_initial(&initial);
    }
    while let Some(entry) = entries.read()? {
        if !entry.is_of_nemesis() {
            let begins = entry.result.is_none() || !has_invocations;
            audit.add(&entry, begins, &importer.decoder).map_err(|problem| problem.at(entry.offset))?;
        }
        importer.now = match (origin, entry.nanoseconds) {
            (Some(origin), Some(time)) => time.saturating_sub(origin) as f64 / 1e9,
            (Some(_), None) => importer.now,
            (None, _) => entry.index as f64,
        };
        importer.add(&entry, has_invocations).map_err(|problem| problem.at(entry.offset))?;
    }
    audit.finish()?;
    let Importer { decoder, mut history, mut imported, nemesis, drains, .. } = importer;
    imported.has_times = origin.is_some();
    if origin.is_none() {
        imported.notes.push("The history has no :time, so the report shows each :index as a second.".to_owned());
    }
    history.faults = nemesis.faults;
    imported.symbols = decoder.into_symbols();
    history.rules.delivery = claims.delivery.unwrap_or_default();
    finish::weigh_evidence(&mut history, drains, &mut imported);
    history.imported = Some(imported);
    Ok(history)
}

fn unsupported(entry: &Entry<'_>) -> Located {
    entry.function.unexpected("the :f of a register, a set, a queue or list-append").at(entry.offset)
}

impl Importer {
    fn new(decoder: Decoder) -> Self {
        Self { history: History::new(decoder.model), decoder, ..Self::default() }
    }

    fn add(&mut self, entry: &Entry<'_>, has_invocations: bool) -> Result<(), Problem> {
        if entry.is_of_nemesis() {
            self.nemesis.add(entry.function.name().unwrap_or("fault"), self.now);
            return Ok(());
        }
        let (function, name) = (self.decoder.function(entry)?, entry.process.to_string());
        let unseen = Process { client: self.processes.len() as u32, session: 0, invoked: None };
        let mut process = self.processes.remove(&name).unwrap_or(unseen);
        if entry.result.is_none() || !has_invocations {
            if process.invoked.is_some() {
                return Err(Problem::Overlap(shorten(&name)));
            }
            process.invoked = Some(Invocation { function, target: self.invoke(entry, function, &process)? });
        }
        if let Some(result) = entry.result {
            let invocation = process.invoked.take().ok_or_else(|| Problem::NotInvoked(shorten(&name)))?;
            if invocation.function != function {
                return Err(Problem::Mismatch);
            }
            self.position += 1;
            match invocation.target {
                Target::Operation(index) => self.complete(index, function, entry, result)?,
                Target::SetRead(read) => self.complete_set_read(*read, entry, result)?,
            }
            process.session += u32::from(result == Completion::Unknown);
        }
        self.processes.insert(name, process);
        Ok(())
    }

    fn invoke(&mut self, entry: &Entry<'_>, function: Function, process: &Process) -> Result<Target, Problem> {
        self.position += 1;
        let (called, start, client, session) = (self.position, self.now, process.client, process.session);
        let node = match (entry.node.name(), &entry.process) {
            (Some(node), _) => shorten(node),
            (None, Value::Nil) => "the client".to_owned(),
            (None, process) => format!("process {}", shorten(&process.to_string())),
        };
        let payload = match function {
            Function::ReadSet => {
                let (pods, unreachable, difference) = (BTreeSet::new(), BTreeSet::new(), Difference::default());
                let (phase, end, failure) = (Phase::During, start, None);
                let read = Read {
                    node,
                    client,
                    session,
                    phase,
                    called,
                    start,
                    end,
                    pods,
                    unreachable,
                    failure,
                    difference,
                    shown: None,
                };
                return Ok(Target::SetRead(Box::new(read)));
            }
            // Only the completion of a read says what it read.
            Function::Dequeue | Function::Drain => Payload::default(),
            Function::ReadRegister => {
                let key = self.decoder.payload(function, entry).map(|payload| payload.key);
                Payload { key: key.unwrap_or_else(|_| entry.key.canonical()), ..Payload::default() }
            }
            _ => self.decoder.payload(function, entry)?,
        };
        self.require_unique(function, &payload)?;
        self.drains.unfinished += usize::from(function == Function::Drain);
        let kind = function.kind(&payload);
        let Payload { key, expected, value, mut steps, .. } = payload;
        for step in &mut steps {
            if let Step::Read { values, .. } = step {
                *values = None;
            }
        }
        let begun = Operation::begun(node, kind, value, called, start);
        let operation = Operation { client, session, key, expected, steps, ..begun };
        self.push(operation, entry.index).map(Target::Operation)
    }

    fn push(&mut self, operation: Operation, index: u64) -> Result<usize, Problem> {
        self.require_room()?;
        self.history.operations.push(operation);
        self.imported.indexes.push(index);
        Ok(self.history.operations.len() - 1)
    }

    fn require_room(&self) -> Result<(), Problem> {
        let count = self.history.operations.len() + self.history.reads.len() + self.drains.receives.len();
        if count < MAX_OPERATIONS { Ok(()) } else { Err(Problem::Limit { what: "operations", limit: MAX_OPERATIONS }) }
    }

    /// Except in a register, a value must name the one operation that wrote it.
    fn require_unique(&mut self, function: Function, payload: &Payload) -> Result<(), Problem> {
        let (value, operations) = (&payload.value, &self.history.operations);
        match function {
            Function::Add | Function::Enqueue if self.elements.insert(value.clone(), operations.len()).is_some() => {
                Err(Problem::RepeatedValue(shorten(value)))
            }
            Function::Remove => {
                let is_added = self.elements.get(value).is_some_and(|add| operations[*add].result == Completion::Ok);
                if is_added && self.removed.insert(value.clone()) {
                    Ok(())
                } else {
                    Err(Problem::Removal(shorten(value)))
                }
            }
            _ if transaction::appends(&payload.steps).all(|append| self.appended.insert(append)) => Ok(()),
            _ => Err(Problem::RepeatedAppend),
        }
    }

    fn complete(
        &mut self,
        index: usize,
        function: Function,
        entry: &Entry<'_>,
        result: Completion,
    ) -> Result<(), Problem> {
        self.imported.indexes[index] = entry.index;
        let operation = &mut self.history.operations[index];
        (operation.result, operation.returned, operation.end) = (result, self.position, self.now);
        operation.error = error_of(entry);
        let is_ok = result == Completion::Ok;
        match function {
            Function::Transaction if is_ok => {
                let steps = self.decoder.payload(function, entry)?.steps;
                transaction::complete(&mut operation.steps, steps).map_err(|_| Problem::Mismatch)?;
            }
            Function::ReadRegister if is_ok => {
                let Payload { key, value, .. } = self.decoder.payload(function, entry)?;
                if !key.is_empty() && operation.key != key {
                    return Err(Problem::Mismatch);
                }
                operation.value = value;
            }
            Function::Dequeue => {
                // A receive that is not acknowledged may still say what it got.
                let names_message = is_ok || self.elements.contains_key(&entry.value.canonical());
                operation.value = if names_message { entry.value.canonical() } else { String::new() };
                let reason = if entry.error == Value::Nil { &entry.value } else { &entry.error };
                let is_refused = result == Completion::Failed
                    && (matches!(reason.name(), Some("empty" | "exhausted")) || *reason == Value::Nil);
                if operation.value.is_empty() && (is_ok || is_refused) {
                    self.drains.last_empty_receive = self.drains.last_empty_receive.max(operation.called);
                }
            }
            Function::Drain => return self.complete_drain(index, entry),
            _ if is_ok && entry.value != Value::Nil => {
                let Payload { key, expected, value, .. } = self.decoder.payload(function, entry)?;
                let has_other_key = !key.is_empty() && key != operation.key;
                if has_other_key || (&expected, &value) != (&operation.expected, &operation.value) {
                    return Err(Problem::Mismatch);
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Each message of a drain becomes a receive of its own, and they all overlap.
    fn complete_drain(&mut self, index: usize, entry: &Entry<'_>) -> Result<(), Problem> {
        let drain = self.history.operations[index].clone();
        self.drains.unfinished -= usize::from(drain.result != Completion::Unknown);
        if drain.result == Completion::Ok {
            self.drains.last = self.drains.last.max(drain.called);
        } else if entry.value.elements().is_none() {
            return Ok(());
        }
        for value in self.decoder.payload(Function::Drain, entry)?.elements {
            self.require_room()?;
            self.drains.receives.push((Operation { value, result: Completion::Ok, ..drain.clone() }, entry.index));
        }
        Ok(())
    }

    fn complete_set_read(&mut self, mut read: Read, entry: &Entry<'_>, result: Completion) -> Result<(), Problem> {
        self.require_room()?;
        read.end = self.now;
        if result == Completion::Ok {
            self.comparisons += self.history.operations.len();
            if self.comparisons > MAX_COMPARISONS {
                return Err(Problem::Limit { what: "pairs of a read and an earlier write", limit: MAX_COMPARISONS });
            }
            let values = self.decoder.payload(Function::ReadSet, entry)?.elements;
            read.difference = Difference::of(&self.history, &values, read.called);
            if !matches!(self.history.final_read, FinalRead::Done { covers, .. } if covers > read.called) {
                self.history.final_read = FinalRead::Done { values, covers: read.called };
            }
        } else {
            read.failure = Some(Failure::Uncertain(error_of(entry).unwrap_or_default()));
        }
        self.history.reads.push(read);
        Ok(())
    }
}

fn error_of(entry: &Entry<'_>) -> Option<String> {
    (entry.error != Value::Nil).then(|| shorten(&entry.error.to_string()))
}
