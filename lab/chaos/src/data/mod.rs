//! Data checks: write to the application from every node, and compare what it acknowledged with what it has stored.
//!
//! ```text
//! this machine                                          | each node
//! workload, final_read -> clients -> link -- pipe or ssh -> relay, driver <- TCP - client Pod -> the application
//!                            v
//!                         history -> checker (pure functions) -> report
//! ```
//!
//! This machine chooses every value and records it before a client learns it. A node holds no part of the history.

mod baseline;
mod clients;

mod final_read;
pub(crate) mod generated;
mod keys;
mod link;
mod lists;
mod load;
mod lookup;
mod once;

mod pods;
mod presets;
mod program;
mod queue;
mod registers;

mod replicas;
mod secrets;
pub(crate) mod shell;
mod text;
mod turns;
mod workload;

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
    time::Duration,
};

use regex::Regex;
use tokio::{
    runtime::Handle,
    sync::{oneshot, watch},
    task::JoinHandle,
};
use trellis_lab_history::{checker, difference};
pub(crate) use trellis_lab_history::{history, transaction};
use trellis_model::k8s_openapi::api::networking::v1::NetworkPolicy;
use trellis_proto::node_config::Role;

pub(crate) use self::presets::listens_on;
use self::{
    clients::Clients,
    history::{Completion, FaultSpan, FinalRead, Kind},
    link::Link,
    program::Program,
    secrets::{InNamespace, Lookup, Redactor},
};
pub(crate) use self::{
    clients::{Stage, Surroundings},
    once::run_setup,
    pods::remove_all,
};
use super::{
    clock::Seconds,
    report::data::DataResult,
    scenario::{DataCheck, DataClient, EnvValue},
};
use crate::{
    Error, Result,
    backend::{ChaosTarget, context::guard::Allowed},
    cluster::Client,
    driver::Driver,
    record::{FaultKind, FaultRecord},
    relay,
};

struct Running {
    token: String,
    driver: Driver,
    clients: Arc<Clients>,
    task: JoinHandle<()>,
}

/// The data checks of one test.
pub(crate) struct DataChecks<'a> {
    lab: &'a dyn ChaosTarget,
    runtime: Handle,
    test: Surroundings,
    /// One for each node that runs Pods.
    links: Vec<Link>,
    running: Vec<Running>,
    /// Dropping the sender stops the node's relay.
    relays: BTreeMap<String, oneshot::Sender<()>>,
    relay_tasks: Vec<JoinHandle<()>>,
    healed: watch::Sender<bool>,
}

impl<'a> DataChecks<'a> {
    pub fn new(lab: &'a dyn ChaosTarget, runtime: Handle, test: Surroundings) -> Self {
        let workers = lab.topology().nodes.iter().filter(|node| node.roles.contains(&Role::Worker));
        let links = workers.map(|node| Link::new(&node.name)).collect();
        let (running, relays, relay_tasks) = Default::default();
        Self { lab, runtime, test, links, running, relays, relay_tasks, healed: watch::Sender::new(false) }
    }

    /// Deploys the clients, which write from then on. The application must be running.
    pub fn start(&mut self, checks: &[DataCheck], api: &Client) -> Result<()> {
        for check in checks {
            let what = format!("{}: data check {:?} in namespace {}", check.origin, check.name, check.namespace);
            let running = self.deploy(check, api).map_err(|error| Error::Format { what, why: error.to_string() })?;
            self.running.push(running);
        }
        let nodes: Vec<String> = self.links.iter().map(|link| link.node.clone()).collect();
        nodes.iter().try_for_each(|node| self.start_relay(node))
    }

    fn deploy(&self, check: &DataCheck, api: &Client) -> Result<Running> {
        if self.links.is_empty() {
            return Err(Error::Topology("no node runs Pods".to_owned()));
        }
        let lookup = InNamespace { api, namespace: &check.namespace };
        let token = format!("{:08x}", rand::random::<u32>());
        let program = match &check.client {
            DataClient::Commands(commands) => Program::of_commands(check, commands, &lookup)?,
            DataClient::Process(process) => Program::of_process(check, process)?,
            DataClient::Preset(preset) => presets::program(check, preset, &lookup)?,
        };
        let driver = program.driver.clone();
        let mut pod = pods::client_pod(check, program, &token, &lookup)?;
        if let Some(context) = self.lab.remote() {
            Allowed::read(context.api())?.require_namespace(&check.namespace)?;
            pods::confine(&mut pod, context.settings().image());
        }
        let redactor = Redactor::for_pod(crate::objects::pod_spec(&pod), &lookup)?;
        for policy in pods::policies(check, &token, &lookup.list::<NetworkPolicy>("")?) {
            api.apply(policy)?;
        }
        api.apply(pods::daemon_set(check, &token, pod))?;
        let clients = Arc::new(Clients::new(check, &token, &self.links, &self.test, redactor));
        let task = self.runtime.spawn(workload::run(Arc::clone(&clients), self.healed.subscribe()));
        Ok(Running { token, driver, clients, task })
    }

    /// Does nothing if the node has a relay already, or needs none.
    pub(crate) fn start_relay(&mut self, node: &str) -> Result<()> {
        let Some(link) = self.links.iter().find(|link| link.node == node) else { return Ok(()) };
        if self.running.is_empty() || self.relays.contains_key(node) {
            return Ok(());
        }
        self.expect_changes();
        let config = relay::Config {
            relay: (self.lab.topology().node(node)?.address, relay::PORT).into(),
            drivers: self.running.iter().map(|running| (running.token.clone(), running.driver.clone())).collect(),
        };
        let command = self.lab.client_command(node)?.into();
        let (stop, stopped) = oneshot::channel();
        self.relay_tasks.push(self.runtime.spawn(link.clone().supervise(command, config, stopped)));
        self.relays.insert(node.to_owned(), stop);
        Ok(())
    }

    /// For a node that has lost power. Its unanswered writes become unknown.
    pub(crate) fn stop_relay(&mut self, node: &str) {
        self.relays.remove(node);
        self.expect_changes();
    }

    /// What was looked up so far may no longer be there.
    fn expect_changes(&self) {
        for running in &self.running {
            let mut record = running.clients.record.lock();
            let now = record.tick();
            record.lookups.invalidate(now);
        }
    }

    pub(crate) fn stages(&self) -> Vec<(&DataCheck, Stage)> {
        self.running
            .iter()
            .map(|running| (&running.clients.check, running.clients.record.lock().stage.clone()))
            .collect()
    }

    /// Why a client Pod of the check does not run, if the cluster says so.
    pub fn diagnose(&self, check: &DataCheck, api: &Client) -> Option<String> {
        let running = self.running.iter().find(|running| running.clients.check.name == check.name)?;
        pods::diagnose(&running.token, &InNamespace { api, namespace: &check.namespace })
    }

    /// Whether the latest finished operation of every node's writing clients succeeded, and ended after `since`.
    pub(crate) fn all_succeed(&self, since: Seconds) -> bool {
        self.running.iter().all(|running| {
            let record = running.clients.record.lock();
            self.links.iter().all(|link| {
                let latest_first = record.history.operations.iter().rev();
                let of_writers = latest_first.filter(|operation| !running.clients.is_reader(operation.client));
                // A healthy database aborts transactions too.
                let mut operations = of_writers
                    .filter(|operation| operation.steps.is_empty() || operation.result != Completion::Failed)
                    .filter(|operation| !operation.is_mismatch());
                let latest =
                    operations.find(|operation| operation.node == link.node && operation.returned > operation.called);
                latest.is_some_and(|operation| operation.result == Completion::Ok && operation.end >= since)
            })
        })
    }

    /// For each check, when its latest write was acknowledged.
    pub(crate) fn last_acknowledged(&self) -> Vec<(&DataCheck, Seconds)> {
        let mut times = Vec::new();
        for Running { clients, .. } in &self.running {
            let record = clients.record.lock();
            let operations = &record.history.operations;
            let latest = operations.iter().rfind(|write| write.kind == Kind::Write && write.result == Completion::Ok);
            times.push((&clients.check, latest.map_or(0.0, |write| write.end)));
        }
        times
    }

    /// Calls `visit` with each check and what it has recorded so far.
    pub(crate) fn visit(&self, mut visit: impl FnMut(&DataCheck, &history::History)) {
        for Running { clients, .. } in &self.running {
            visit(&clients.check, &clients.record.lock().history);
        }
    }

    pub(crate) fn mark_first_fault(&self) {
        for running in &self.running {
            let mut record = running.clients.record.lock();
            record.history.faults_from = record.tick();
        }
    }

    /// Stops the writers and begins the final reads. They end within the returned time, unless a node hangs.
    pub(crate) fn mark_healed(&self) -> Duration {
        for running in &self.running {
            let mut record = running.clients.record.lock();
            record.history.faults_until = record.tick();
            record.history.final_read = FinalRead::Missing("the commands did not finish".to_owned());
        }
        self.expect_changes();
        self.healed.send_replace(true);
        let rounds =
            self.running.iter().map(|running| running.clients.check.settle + 2 * running.clients.round_limit());
        self.test.converge_within
            + Duration::from_secs_f64(checker::ending::OVERTIME + 2.0 * checker::ending::LOSS_DELAY)
            + rounds.max().unwrap_or_default()
    }

    pub fn stop(&mut self) {
        self.running.iter().for_each(|running| running.task.abort());
        // A task that is running must not touch its history after it was judged.
        for running in self.running.iter_mut().filter(|running| !running.task.is_finished()) {
            let _ = self.runtime.block_on(&mut running.task);
        }
        self.relays.clear();
        self.runtime.block_on(futures::future::join_all(self.relay_tasks.drain(..)));
    }

    /// Stops the clients and judges what they have recorded.
    pub fn finish(&mut self, faults: &[FaultRecord]) -> Vec<DataResult> {
        self.stop();
        let span = |fault: &FaultRecord| FaultSpan {
            label: fault.label.clone(),
            start: fault.start,
            end: fault.end.unwrap_or(self.test.clock.now()),
            stopped_nodes: if matches!(
                fault.kind,
                FaultKind::Kill | FaultKind::Shutdown | FaultKind::Wipe | FaultKind::Pause
            ) {
                fault.nodes.clone()
            } else {
                Vec::new()
            },
            sides: if fault.kind == FaultKind::Partition { sides(&fault.groups, &self.links) } else { Vec::new() },
        };
        let judge = |running: &Running| {
            let (check, mut record) = (&running.clients.check, running.clients.record.lock());
            record.history.faults = faults.iter().map(span).collect();
            record.history.has_read_command = matches!(check.client, DataClient::Commands(_));
            let result = record.history.judge(&check.name);
            let history = std::mem::replace(&mut record.history, history::History::new(check.model));
            let history = Some((format!("logs/data-{}.json", check.slug()), Arc::new(history)));
            DataResult { mentions: mentions(check), history, ..result }
        };
        self.running.iter().map(judge).collect()
    }
}

/// The clients' nodes in each group of a partition, and in none of them.
fn sides(groups: &[Vec<String>], links: &[Link]) -> Vec<Vec<String>> {
    let mut sides = vec![Vec::new(); groups.len() + 1];
    for link in links {
        let group = groups.iter().position(|group| group.contains(&link.node));
        sides[group.unwrap_or(groups.len())].push(link.node.clone());
    }
    sides.retain(|side| !side.is_empty());
    sides
}

/// The texts that may name the Services of a check.
pub(crate) fn mentions(check: &DataCheck) -> Vec<String> {
    let words = match &check.client {
        DataClient::Preset(preset) => return vec![format!("{}.{}", preset.service, check.namespace)],
        DataClient::Commands(commands) => [&commands.write[..], &commands.read].concat(),
        DataClient::Process(process) => process.command.clone(),
    };
    let variables = check.env.values().filter_map(|value| match value {
        EnvValue::Text(text) => Some(text),
        EnvValue::Secret { .. } | EnvValue::Variable(_) => None,
    });
    let texts = words.iter().chain(variables).chain([&check.namespace]);
    texts.map(|text| with_first_ordinal(text)).collect()
}

/// Turns a replica's host name in a loop, such as `db-$i.db`, into that of the first.
fn with_first_ordinal(text: &str) -> String {
    static ORDINAL: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"-\$(\w+|\{\w+\})").expect("the pattern is valid"));
    ORDINAL.replace_all(text, "-0").into_owned()
}

#[test]
fn a_host_name_with_a_loop_variable_names_the_first_replica() {
    assert_eq!(with_first_ordinal("get db-$i.db db-${n}.db $VALUE"), "get db-0.db db-0.db $VALUE");
}
