//! Writes a history as Jepsen would have: one entry per line, in the order of real time.

use std::{
    collections::HashMap,
    io::{self, Write},
};

use super::Syntax;
use crate::{
    Seconds,
    guarantee::Model,
    history::{Completion, FinalRead, History, Kind, Operation, transaction::Step},
};

/// An operation with the `:f` and the two `:value`s of its entries.
struct Call<'a> {
    operation: &'a Operation,
    function: &'static str,
    invoked: String,
    completed: String,
}

struct Writer<'a, W> {
    history: &'a History,
    syntax: Syntax,
    has_keys: bool,
    output: W,
    entries: u64,
    /// The process of each session, while it is idle. Jepsen retires one whose operation has no known result.
    idle: HashMap<(u32, u32), usize>,
    processes: usize,
}

/// Of a set's reads, a history has the values of the last alone, so only that one is written.
pub fn write(history: &History, syntax: Syntax, output: impl Write) -> io::Result<()> {
    // The keys of a set only spread it over shards.
    let has_keys =
        history.model == Model::Register && history.operations.iter().any(|operation| !operation.key.is_empty());
    let mut writer = Writer { history, syntax, has_keys, output, entries: 0, idle: HashMap::new(), processes: 0 };
    if syntax == Syntax::Json {
        writer.output.write_all(b"[")?;
    }
    writer.initial_values()?;
    writer.operations()?;
    if syntax == Syntax::Json {
        writer.output.write_all(b"]")?;
    }
    writer.output.write_all(b"\n")
}

enum Event {
    Invocation(usize),
    Completion(usize),
    FinalRead,
}

impl<'a, W: Write> Writer<'a, W> {
    /// Jepsen's sets begin empty, so these are written as the first operations.
    fn initial_values(&mut self) -> io::Result<()> {
        let history = self.history;
        if history.model != Model::Set {
            return Ok(());
        }
        let process = self.new_process().to_string();
        for value in &history.initial {
            for kind in ["invoke", "ok"] {
                self.entry(kind, "add", &self.atom(value), &process, 0.0, None)?;
            }
        }
        Ok(())
    }

    fn operations(&mut self) -> io::Result<()> {
        let history = self.history;
        let mut events = Vec::new();
        for (index, operation) in
            history.operations.iter().enumerate().filter(|(_, operation)| self.is_written(operation))
        {
            events.push((operation.called, operation.start, Event::Invocation(index)));
            events.push((operation.returned, operation.end, Event::Completion(index)));
        }
        if let (Model::Set | Model::Queue, FinalRead::Done { covers: covers @ 1.., .. }) =
            (history.model, &history.final_read)
        {
            // A queue is drained by the receives after that position.
            let position = if history.model == Model::Set { *covers } else { u64::MAX };
            events.push((position, 0.0, Event::FinalRead));
        }
        events.sort_by_key(|(position, ..)| *position);

        let spans = history
            .faults
            .iter()
            .flat_map(|fault| [(fault.start, "start", &fault.label), (fault.end, "stop", &fault.label)]);
        let mut faults: Vec<_> = spans.collect();
        faults.sort_by(|a, b| b.0.total_cmp(&a.0));
        let (mut running, mut now) = (HashMap::new(), 0.0);
        for (_, at, event) in events {
            now = at.max(now);
            while let Some((at, function, label)) = faults.pop_if(|fault| fault.0 <= now) {
                for _ in 0..2 {
                    self.entry("info", function, &quote(label), &self.keyword("nemesis"), at, None)?;
                }
            }
            match event {
                Event::Invocation(index) => {
                    let Call { operation, function, invoked, completed } = self.call(&history.operations[index]);
                    let idle = self.idle.remove(&(operation.client, operation.session));
                    let process = idle.unwrap_or_else(|| self.new_process());
                    self.entry("invoke", function, &invoked, &process.to_string(), now, Some(&operation.node))?;
                    running.insert(index, (process, function, completed));
                }
                Event::Completion(index) => {
                    let Some((process, function, completed)) = running.remove(&index) else { continue };
                    let operation = &history.operations[index];
                    let kind = match operation.result {
                        Completion::Ok => "ok",
                        Completion::Failed | Completion::NotStarted => "fail",
                        Completion::Unknown => "info",
                    };
                    self.entry(kind, function, &completed, &process.to_string(), now, Some(&operation.node))?;
                    if operation.result != Completion::Unknown {
                        self.idle.insert((operation.client, operation.session), process);
                    }
                }
                Event::FinalRead => self.final_read(now)?,
            }
        }
        let unfinished = history.imported.as_ref().and_then(|imported| match history.model {
            Model::Set => super::finish::final_read_failed(history).then_some("read"),
            _ => imported.has_unfinished_drain.then_some("drain"),
        });
        if let Some(function) = unfinished {
            let process = self.new_process().to_string();
            for kind in ["invoke", "info"] {
                self.entry(kind, function, &self.atom(""), &process, now, None)?;
            }
        }
        Ok(())
    }

    /// The messages that a queue had before the test have no place in Jepsen's format.
    fn is_written(&self, operation: &Operation) -> bool {
        let is_earlier = self.history.model == Model::Queue && self.history.initial.contains(&operation.value);
        operation.result != Completion::NotStarted && !is_earlier
    }

    fn final_read(&mut self, at: Seconds) -> io::Result<()> {
        let (function, values) = match &self.history.final_read {
            FinalRead::Done { values, .. } if self.history.model == Model::Set => ("read", values.as_slice()),
            _ => ("drain", &[][..]),
        };
        let (process, values) =
            (self.new_process().to_string(), self.list(values.iter().map(|value| self.atom(value))));
        self.entry("invoke", function, &self.atom(""), &process, at, None)?;
        self.entry("ok", function, &values, &process, at, None)
    }

    fn call(&self, operation: &'a Operation) -> Call<'a> {
        let keyed = |value: String| if self.has_keys { self.list([self.atom(&operation.key), value]) } else { value };
        let value = match &operation.expected {
            Some(expected) => self.list([self.atom(expected), self.atom(&operation.value)]),
            None => self.atom(&operation.value),
        };
        let function = match (self.history.model, operation.kind) {
            (Model::ListAppend, _) => {
                let steps = |has_results| self.list(operation.steps.iter().map(|step| self.step(step, has_results)));
                return Call { operation, function: "txn", invoked: steps(false), completed: steps(true) };
            }
            (_, Kind::Delete) => "remove",
            // With nil, it would say that the queue was empty.
            (Model::Queue, Kind::Read) if operation.result == Completion::Failed && operation.value.is_empty() => {
                return Call { operation, function: "dequeue", invoked: value, completed: self.keyword("error") };
            }
            (Model::Queue, Kind::Read) => "dequeue",
            (Model::Queue, Kind::Write) => "enqueue",
            (_, Kind::Read) => "read",
            (Model::Set, Kind::Write) => "add",
            (Model::Register, Kind::Write) if operation.expected.is_some() => "cas",
            (Model::Register, Kind::Write) => "write",
        };
        let invoked = if operation.kind == Kind::Read { self.atom("") } else { value.clone() };
        Call { operation, function, invoked: keyed(invoked), completed: keyed(value) }
    }

    fn step(&self, step: &Step, has_result: bool) -> String {
        let atom = |number: &u64| self.atom(&self.history.names().atom(*number));
        match step {
            Step::Append { key, value } => self.list([self.keyword("append"), atom(key), atom(value)]),
            Step::Read { key, values } => {
                let values = values.as_ref().filter(|_| has_result);
                let values = values.map_or_else(|| self.atom(""), |values| self.list(values.iter().map(atom)));
                self.list([self.keyword("r"), atom(key), values])
            }
        }
    }

    fn entry(
        &mut self,
        kind: &str,
        function: &str,
        value: &str,
        process: &str,
        at: Seconds,
        node: Option<&str>,
    ) -> io::Result<()> {
        let (index, time) = (self.entries, (at * 1e9) as i64);
        let separator = match (index, self.syntax) {
            (0, _) => "",
            (_, Syntax::Edn) => "\n",
            (_, Syntax::Json) => ",\n",
        };
        self.entries += 1;
        let output = &mut self.output;
        match self.syntax {
            Syntax::Edn => {
                write!(output, "{separator}{{:index {index}, :time {time}, :type :{kind}, :process {process}, ")?;
                node.map_or(Ok(()), |node| write!(output, ":node {}, ", quote(node)))?;
                write!(output, ":f :{function}, :value {value}}}")
            }
            Syntax::Json => {
                write!(output, r#"{separator}{{"index":{index},"time":{time},"type":"{kind}","process":{process},"#)?;
                node.map_or(Ok(()), |node| write!(output, r#""node":{},"#, quote(node)))?;
                write!(output, r#""f":"{function}","value":{value}}}"#)
            }
        }
    }

    fn new_process(&mut self) -> usize {
        self.processes += 1;
        self.processes - 1
    }

    /// An integer stays one. Any other value becomes a string, which keeps different values apart.
    fn atom(&self, value: &str) -> String {
        match self.syntax {
            Syntax::Edn if value.is_empty() => "nil".to_owned(),
            Syntax::Json if value.is_empty() => "null".to_owned(),
            _ if value.parse::<i64>().is_ok_and(|number| number.to_string() == value) => value.to_owned(),
            _ => quote(value),
        }
    }

    fn keyword(&self, name: &str) -> String {
        if self.syntax == Syntax::Edn { format!(":{name}") } else { quote(name) }
    }

    fn list(&self, elements: impl IntoIterator<Item = String>) -> String {
        let separator = if self.syntax == Syntax::Edn { " " } else { "," };
        format!("[{}]", elements.into_iter().collect::<Vec<_>>().join(separator))
    }
}

/// A string of JSON is also one of EDN.
fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
