//! The clients' operations for the register model.

use super::{
    clients::{Client, Clients},
    history::{Kind, Phase},
};
use crate::{
    payload::Payload,
    relay::{Action, Answer, Failure, Order, Output},
};

/// Reads the client's key, as an operation of the history.
pub(super) async fn read(clients: &Clients, client: Client<'_>, trace: bool) -> Answer {
    let index = clients.begin(client, Kind::Read, String::new(), Vec::new());
    let answer = clients.call(client, Order { trace, ..clients.order(client, Action::Read) }).await;
    clients.end(index, &answer.reply, |operation, output| operation.value = output.values.join("\n"));
    answer
}

/// Reads every key over a new connection. Reads before the faults are not judged, since they may see earlier values.
pub(super) async fn read_all(clients: &Clients, reader: Client<'_>, phase: Phase) -> Answer {
    let (mut whole, mut values) = (Answer::of(Ok(Output::default())), Vec::new());
    for key in 0..clients.check.workload.keys {
        let (reader, trace) = (reader.on(key), key == 0);
        let Answer { reply, destinations, .. } = if phase == Phase::Before {
            let order = Order { trace, timeout: clients.slow_timeout(), ..clients.order(reader, Action::Read) };
            clients.call(reader, order).await
        } else {
            read(clients, reader, trace).await
        };
        whole.destinations.extend(destinations);
        match reply {
            Ok(output) => values.extend(output.values),
            Err(_) => return Answer { reply, ..whole },
        }
    }
    Answer { reply: Ok(Output::of(values)), ..whole }
}

pub(super) async fn compare_and_set(clients: &Clients, client: Client<'_>, expected: u64) -> Result<(), Failure> {
    let value = clients.record.lock().next_value();
    let index = clients.begin(client, Kind::Write, value.to_string(), Vec::new());
    clients.record.lock().history.operations[index].expected = Some(expected.to_string());
    let action = Action::CompareAndSet { expected: Payload::Number(expected), value: Payload::Number(value) };
    let reply = clients.call(client, clients.order(client, action)).await.reply;
    clients.end(index, &reply, |_, _| ());
    if reply.is_ok() {
        clients.record.lock().latest_key = client.key;
    }
    reply.map(drop)
}
