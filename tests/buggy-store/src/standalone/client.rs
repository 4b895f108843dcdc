//! A long-running client of the standalone server, which speaks a data check's JSON lines.

use std::{
    io::{self, Write},
    thread,
    time::Duration,
};

use serde::Deserialize;
use serde_json::{Value, json};

use super::state::{Call, Lists, Reply};
use crate::protocol::Connection;

/// Between a snapshot and its commit, so that transactions overlap at a low rate too.
const THINK_TIME: Duration = Duration::from_millis(100);

/// A verb, a key, and the value of an append.
type Step = (String, u64, Option<u64>);

#[derive(Deserialize)]
struct Request {
    id: u64,
    #[serde(flatten)]
    operation: Operation,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "lowercase")]
enum Operation {
    Txn { steps: Vec<Step> },
    Write { value: u64 },
    Receive,
    Ack,
}

struct Client<'a> {
    service: &'a str,
    unacknowledged: Option<(Connection, u64)>,
}

/// Answers each line of standard input.
pub fn run(service: &str) -> io::Result<()> {
    let mut client = Client { service, unacknowledged: None };
    for line in io::stdin().lines() {
        let Request { id, operation } = serde_json::from_str(&line?)?;
        let on_error = if matches!(operation, Operation::Receive) { "failed" } else { "unknown" };
        let result = client.execute(operation);
        let mut reply = result.unwrap_or_else(|error| json!({"result": on_error, "error": error.to_string()}));
        reply["id"] = id.into();
        writeln!(io::stdout(), "{reply}")?;
    }
    Ok(())
}

impl Client<'_> {
    fn execute(&mut self, operation: Operation) -> io::Result<Value> {
        let unacknowledged = self.unacknowledged.take();
        match operation {
            Operation::Txn { steps } => transact(&mut self.connect()?, &steps),
            Operation::Write { value } => {
                call(&mut self.connect()?, &Call::Publish(value)).map(|_| json!({"result": "ok"}))
            }
            Operation::Receive => {
                drop(unacknowledged);
                let mut connection = self.connect()?;
                let Reply::Message(message) = call(&mut connection, &Call::Receive)? else { return Err(unexpected()) };
                self.unacknowledged = message.map(|message| (connection, message));
                Ok(json!({"result": "ok", "values": message.as_slice()}))
            }
            Operation::Ack => {
                let (mut connection, message) =
                    unacknowledged.ok_or_else(|| io::Error::other("nothing was received"))?;
                call(&mut connection, &Call::Acknowledge(message)).map(|_| json!({"result": "ok"}))
            }
        }
    }

    fn connect(&self) -> io::Result<Connection> {
        let mut connection = Connection::open(self.service)?;
        connection.send(&self.service)?;
        Ok(connection)
    }
}

fn transact(connection: &mut Connection, steps: &[Step]) -> io::Result<Value> {
    let keys = steps.iter().map(|(_, key, _)| *key).collect();
    let Reply::Lists(snapshot) = call(connection, &Call::Snapshot(keys))? else { return Err(unexpected()) };
    let (mut appends, mut results) = (Lists::new(), Vec::new());
    for (verb, key, value) in steps {
        if let Some(value) = value {
            appends.entry(*key).or_default().push(*value);
            results.push(json!([verb, key, value]));
        } else {
            let list: Vec<&u64> = snapshot.get(key).into_iter().chain(appends.get(key)).flatten().collect();
            results.push(json!([verb, key, list]));
        }
    }
    if !appends.is_empty() {
        thread::sleep(THINK_TIME);
        if call(connection, &Call::Commit { snapshot, appends })? == Reply::Conflict {
            return Ok(json!({"result": "failed", "error": "a concurrent transaction changed a list"}));
        }
    }
    Ok(json!({"result": "ok", "steps": results}))
}

fn call(connection: &mut Connection, call: &Call) -> io::Result<Reply> {
    connection.send(call)?;
    connection.receive()
}

fn unexpected() -> io::Error {
    io::Error::other("the server's reply does not match the call")
}
