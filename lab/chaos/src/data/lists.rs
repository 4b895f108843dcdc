//! The clients' operations for the list-append model.

use super::{
    clients::{Client, Clients},
    history::Operation,
    transaction::{self, Step},
};
use crate::relay::{Action, Answer, Order, Output};

/// Runs and records one transaction. `configure` adjusts its order.
pub(super) async fn transact(
    clients: &Clients,
    client: Client<'_>,
    steps: Vec<Step>,
    configure: impl FnOnce(Order) -> Order,
) -> Answer {
    let index = clients.begin(client, transaction::kind(&steps), String::new(), steps.clone());
    let answer = clients.call(client, configure(clients.order(client, Action::Txn { steps }))).await;
    clients.end(index, &answer.reply, |operation: &mut Operation, output| operation.steps.clone_from(&output.steps));
    answer
}

/// Reads every list over a new connection. The answer has one of the values as a sample, if there is any.
pub(super) async fn read_all(clients: &Clients, reader: Client<'_>) -> Answer {
    let transactions = clients.record.lock().transactions.read_all();
    let mut whole = Answer::of(Ok(Output::default()));
    for (index, steps) in transactions.into_iter().enumerate() {
        let configure = |order| Order { trace: index == 0, timeout: clients.slow_timeout(), ..order };
        let Answer { reply, destinations, .. } = transact(clients, reader, steps, configure).await;
        whole.destinations.extend(destinations);
        let Ok(output) = &reply else { return Answer { reply, ..whole } };
        if let Some(value) = transaction::reads(&output.steps).find_map(|(_, list)| list.first()) {
            whole.reply = Ok(Output::of([value.to_string()]));
        }
    }
    whole
}
