//! The clients of a data check. They run in a node's relay, and do all their I/O through the client Pod.
//!
//! A driver sends each request once. It reports a definite failure only if it has sent nothing that could take effect,
//! or if the server's error is known to mean that.

mod commands;
mod etcd;
mod json_lines;
mod mongodb;
mod nats;
mod order;
mod pipe;
mod rabbitmq;
mod redis;
mod sql;

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

pub use self::order::{Action, Order, Output, Reply};
pub use self::pipe::{Pipe, Pod};
use self::{
    etcd::Etcd,
    json_lines::JsonLines,
    mongodb::Mongo,
    nats::Nats,
    rabbitmq::Rabbit,
    redis::Redis,
    sql::{Dialect, Sql},
};
use super::{failure::Failure, payload};
use crate::scenario::{Model, PresetKind, PresetOptions};

/// A broker delivers a message again if it is not acknowledged within this time. The final reads wait longer.
const REDELIVERY_DELAY: Duration = Duration::from_secs(5);
/// Unless the check or the server's container names one.
const DEFAULT_DATABASE: &str = "trellis_chaos";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub enum Driver {
    #[default]
    Commands,
    JsonLines,
    Preset(Server),
}

/// What a preset connects to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Server {
    pub kind: PresetKind,
    pub model: Model,
    /// The check's slug, which needs no quoting in any protocol.
    pub name: String,
    pub keys: u32,
    pub has_large_values: bool,
    pub port: u16,
    pub is_headless: bool,
    pub is_sentinel: bool,
    pub options: PresetOptions,
    /// For one of several Pods, so that an unreachable one does not use up the timeout.
    pub probe_timeout: Duration,
}

/// From the client Pod's variables.
#[derive(Clone, Default)]
struct Login {
    user: Option<String>,
    password: Option<String>,
    database: Option<String>,
}

struct Target<'a> {
    pod: &'a Arc<Pod>,
    server: &'a Server,
    login: &'a Login,
    host: &'a str,
    /// That of the first operation.
    key: Option<u32>,
}

impl Target<'_> {
    async fn dial(&self) -> Result<Pipe, Failure> {
        self.pod.dial(self.host, self.server.port).await
    }

    /// Starts the database's own client program.
    async fn shell(&self) -> Result<Pipe, Failure> {
        self.pod.start(&format!("shell {}", self.host)).await
    }

    async fn connect(&self) -> Result<Connection, Failure> {
        Ok(match self.server.kind {
            PresetKind::Postgres => Connection::Sql(Sql::connect(self, Dialect::Postgres).await?),
            PresetKind::Mysql => Connection::Sql(Sql::connect(self, Dialect::Mysql).await?),
            PresetKind::Mongodb => Connection::Mongo(Mongo::connect(self).await?),
            PresetKind::Redis => Connection::Redis(Redis::connect(self).await?),
            PresetKind::Etcd => Connection::Etcd(Box::new(Etcd::connect(self).await?)),
            PresetKind::Nats => Connection::Nats(Nats::connect(self).await?),
            PresetKind::Rabbitmq => Connection::Rabbit(Rabbit::connect(self).await?),
        })
    }
}

enum Connection {
    Commands(Pipe),
    JsonLines(JsonLines),
    Sql(Sql),
    Mongo(Mongo),
    Redis(Redis),
    Etcd(Box<Etcd>),
    Nats(Nats),
    Rabbit(Rabbit),
}

impl Connection {
    async fn execute(&mut self, action: &Action, key: Option<u32>) -> Reply {
        match self {
            Self::Commands(pipe) => commands::execute(pipe, action, key).await,
            Self::JsonLines(client) => client.execute(action, key).await,
            Self::Sql(client) => client.execute(action, key).await,
            Self::Mongo(client) => client.execute(action, key).await,
            Self::Redis(client) => client.execute(action, key).await,
            Self::Etcd(client) => client.execute(action, key).await,
            Self::Nats(client) => client.execute(action).await,
            Self::Rabbit(client) => client.execute(action).await,
        }
    }

    /// A late reply must not be taken for the next one, and a preset must look for the primary again.
    fn survives(&self, failure: &Failure) -> bool {
        matches!(
            (self, failure),
            (_, Failure::Aborted(_))
                | (Self::Commands(_), Failure::Exited { .. })
                | (Self::JsonLines(_), Failure::Refused(_) | Failure::Uncertain(_))
        )
    }
}

/// One sequential client, which keeps its connection between operations.
pub struct Session {
    pod: Arc<Pod>,
    driver: Driver,
    connection: Option<Connection>,
    /// How many it has opened. Commands have none, so all of a client's commands are one session.
    pub connections: u32,
}

impl Session {
    pub fn new(pod: Arc<Pod>, driver: Driver) -> Self {
        Self { pod, driver, connection: None, connections: 0 }
    }

    /// Connecting and the operation itself each have the order's timeout.
    pub async fn execute(&mut self, order: &Order) -> Reply {
        if order.action == Action::Abandon {
            self.connection = None;
            return Ok(Output::default());
        }
        let Some(size) = order.value_size else { return self.perform(order, &order.action).await };
        let mut action = order.action.clone();
        action.enlarge(size);
        let mut output = self.perform(order, &action).await?;
        output.values.iter_mut().for_each(|value| *value = payload::number_of(value));
        Ok(output)
    }

    async fn perform(&mut self, order: &Order, action: &Action) -> Reply {
        let is_setup = order.action == Action::Setup;
        // Only a new connection shows in the trace, and can reach another replica.
        let needs_new = (order.trace || is_setup) && !matches!(self.driver, Driver::Commands);
        let open = self.connection.take().filter(|_| !needs_new);
        let mut connection = match open {
            Some(connection) => connection,
            None if order.action == Action::Ack => return Err(Failure::Disconnected),
            None => {
                self.connections += u32::from(!matches!(self.driver, Driver::Commands));
                self.connect(order).await?
            }
        };
        let reply = within(order.timeout, connection.execute(action, order.key)).await;
        if !is_setup && reply.as_ref().err().is_none_or(|failure| connection.survives(failure)) {
            self.connection = Some(connection);
        }
        reply
    }

    pub(crate) async fn keep_alive(&mut self) {
        if let Some(Connection::Rabbit(client)) = &mut self.connection
            && client.heartbeat().await.is_err()
        {
            self.connection = None;
        }
    }

    async fn connect(&self, order: &Order) -> Result<Connection, Failure> {
        let started = match &self.driver {
            Driver::Preset(server) => {
                return within(order.timeout, find_server(&self.pod, server, order.key)).await.map_err(not_sent);
            }
            Driver::JsonLines if order.action != Action::Setup => {
                within(order.timeout, self.pod.start("client")).await.map(JsonLines::new).map(Connection::JsonLines)
            }
            Driver::Commands | Driver::JsonLines => {
                within(order.timeout, self.pod.start(&format!("commands {}", order.client)))
                    .await
                    .map(Connection::Commands)
            }
        };
        started.map_err(|_| Failure::NotStarted(String::new()))
    }
}

/// Connects to the first of the Service's addresses that accepts writes.
async fn find_server(pod: &Arc<Pod>, server: &Server, key: Option<u32>) -> Result<Connection, Failure> {
    let description = pod.start("describe").await?.line().await?;
    let description = STANDARD.decode(description).map_err(|_| Failure::Disconnected)?;
    let description = String::from_utf8_lossy(&description);
    let mut fields = description.split('\0');
    let mut next = || fields.next().filter(|field| !field.is_empty()).map(str::to_owned);
    let login = Login { user: next(), password: next(), database: next() };
    let hosts = next().unwrap_or_default();
    let limit = if hosts.lines().count() > 1 { server.probe_timeout } else { Duration::MAX };
    let mut last = Failure::Refused("the Service has no Pod".to_owned());
    for host in hosts.lines() {
        match within(limit, Target { pod, server, login: &login, host, key }.connect()).await {
            Ok(connection) => return Ok(connection),
            Err(failure) => last = failure,
        }
    }
    Err(last)
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    timeout(limit, work).await.unwrap_or(Err(Failure::TimedOut))
}

fn not_sent(failure: Failure) -> Failure {
    if failure.is_permanent() || matches!(failure, Failure::NotStarted(_)) {
        return failure;
    }
    Failure::Refused(format!("cannot connect: {failure}"))
}

/// Scenarios are validated, so that no driver gets an operation of a model that it lacks.
fn unsupported(action: &Action) -> Failure {
    Failure::Protocol(format!("this client cannot perform {action:?}"))
}

/// The reply to a delete or a compare-and-set, which changes nothing unless it finds its value.
fn if_found(is_found: bool) -> Reply {
    if is_found { Ok(Output::default()) } else { Err(Failure::Aborted("the value is not stored".to_owned())) }
}

/// The first key has the plain name.
fn key_name(name: &str, key: Option<u32>) -> String {
    match key {
        None | Some(0) => name.to_owned(),
        Some(key) => format!("{name}/{key}"),
    }
}

fn unexpected(reply: impl std::fmt::Debug) -> Failure {
    Failure::Uncertain(format!("unexpected reply {reply:?}"))
}

/// Adds what a client program printed on its standard output before it exited.
fn with_output(failure: Failure, last_lines: &[String]) -> Failure {
    let Failure::Exited { code, output } = failure else { return failure };
    let shown = &last_lines[last_lines.len().saturating_sub(5)..];
    Failure::Exited { code, output: format!("{}\n{output}", shown.join("\n")) }
}

#[cfg(test)]
fn completion(reply: &Reply) -> super::history::Completion {
    reply.as_ref().map_or_else(Failure::completion, |_| super::history::Completion::Ok)
}
