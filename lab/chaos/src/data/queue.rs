//! The clients' operations for the queue model.

use std::time::Instant;

use super::{
    clients::{Client, Clients},
    history::Kind,
};
use crate::{
    relay::{Action, Answer, Failure, Order, Output},
    scenario::DataClient,
};

/// A queue can lose only what it holds, so the clients let it fill up to about this many messages.
const BACKLOG: usize = 2_000;
const BACKLOG_BYTES: usize = 16 << 20;
const PUBLISH_CHANCE: f64 = 0.6;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Acknowledge,
    /// The same over a new connection, whose destination is reported.
    Traced,
    /// Disconnects instead of acknowledging, so that the queue must deliver the message again.
    Abandon,
}

pub(super) fn should_publish(clients: &Clients) -> bool {
    let limit = BACKLOG.min(BACKLOG_BYTES / clients.check.workload.value_size.unwrap_or(1));
    rand::random_bool(if clients.record.lock().backlog < limit { PUBLISH_CHANCE } else { 1.0 - PUBLISH_CHANCE })
}

/// Receives and acknowledges one message, as one operation. The message is recorded in between, so a client that dies
/// takes none with it.
pub(super) async fn receive(clients: &Clients, client: Client<'_>, mode: Mode) -> Answer {
    let (workload, trace) = (clients.check.workload, mode == Mode::Traced);
    let has_acknowledgements = workload.abandon || matches!(clients.check.client, DataClient::Preset(_));
    let index = clients.begin(client, Kind::Read, String::new(), Vec::new());
    let mut answer = clients.call(client, Order { trace, ..clients.order(client, Action::Receive) }).await;
    match answer.reply.as_ref().map(|output| output.values.first().cloned()) {
        Ok(Some(message)) => {
            record_message(clients, index, message);
            if let Err(failure) = settle(clients, client, mode).await {
                answer.reply = Err(failure);
            }
        }
        Ok(None) => {
            let mut record = clients.record.lock();
            record.backlog -= record.backlog / workload.keys as usize;
        }
        Err(Failure::NotStarted(_)) => {}
        // A broker delivers again what was not acknowledged. Another queue may have removed a message.
        Err(failure) if has_acknowledgements => {
            clients.end(index, &Err(Failure::Refused(failure.to_string())), |_, _| ());
            return answer;
        }
        Err(_) => {}
    }
    clients.end(index, &answer.reply, |_, _| ());
    answer
}

fn record_message(clients: &Clients, index: usize, message: String) {
    let mut record = clients.record.lock();
    record.backlog = record.backlog.saturating_sub(1);
    // In the history, an empty value means an empty queue.
    record.history.operations[index].value = if message.is_empty() { "(empty)".to_owned() } else { message };
}

/// A definite failure means that the message was not acknowledged, and so must come back.
async fn settle(clients: &Clients, client: Client<'_>, mode: Mode) -> Result<(), Failure> {
    if mode == Mode::Abandon {
        // If this fails, the relay is gone, and the connection with it.
        clients.call(client, clients.order(client, Action::Abandon)).await;
        return Err(Failure::Aborted("abandoned on purpose".to_owned()));
    }
    acknowledge(clients, client).await.map_err(|failure| {
        let why = format!("cannot acknowledge the message: {failure}");
        if matches!(failure, Failure::Refused(_)) { Failure::Refused(why) } else { Failure::Uncertain(why) }
    })
}

async fn acknowledge(clients: &Clients, client: Client<'_>) -> Result<(), Failure> {
    clients.call(client, clients.order(client, Action::Ack)).await.reply.map(drop)
}

/// Receives over a new connection until the queue of each key is empty.
pub(super) async fn drain(clients: &Clients, reader: Client<'_>) -> Answer {
    let deadline = Instant::now() + clients.slow_timeout();
    let Answer { mut reply, destinations, .. } = receive(clients, reader, Mode::Traced).await;
    let mut key = 0;
    while let Ok(Output { values, .. }) = &reply {
        key += u32::from(values.is_empty());
        if key == clients.check.workload.keys {
            break;
        }
        reply = if Instant::now() < deadline {
            receive(clients, reader.on(key), Mode::Acknowledge).await.reply
        } else {
            Err(Failure::TimedOut)
        };
    }
    Answer { destinations, ..Answer::of(reply) }
}

/// Removes what an earlier test has left. A fault may bring those messages back, so the history lists them.
pub(super) async fn clear(clients: &Clients, reader: Client<'_>) -> Result<(), Failure> {
    for key in 0..clients.check.workload.keys {
        clear_key(clients, reader.on(key)).await?;
    }
    Ok(())
}

async fn clear_key(clients: &Clients, reader: Client<'_>) -> Result<(), Failure> {
    while let Some(message) = clients.call(reader, clients.order(reader, Action::Receive)).await.reply?.values.pop() {
        if !clients.record.lock().history.initial.insert(message.clone()) {
            acknowledge(clients, reader).await?;
            return Err(Failure::Uncertain(format!("the queue keeps delivering {}", super::history::quoted(&message))));
        }
        acknowledge(clients, reader).await?;
    }
    Ok(())
}
