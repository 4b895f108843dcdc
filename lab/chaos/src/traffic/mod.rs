//! Runs the application checks: a client on every node for requests, and commands on this machine.

pub(crate) mod command_check;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    process::Stdio,
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::Command,
    runtime::Handle,
    sync::oneshot,
    task::JoinHandle,
    time::{MissedTickBehavior, timeout},
};
use trellis_proto::patience::stretched;

use self::command_check::Outputs;
use super::{
    checks::canary::Reports,
    client::{Config, Event, Finished, REPORT_PORT, Stream, Transit},
    clock::{Clock, Seconds, Shared},
    environment::{host, members::RETRY_DELAY},
    outages::recovery::Latest,
    scenario::{Check, Origin, Probe, Scenario, When},
};
use crate::{Error, Result, backend::ChaosTarget, environment::credentials, record::Sample};

/// A client exits when its stdin closes. The ssh process of a dead VM does not, and is killed after this.
const EXIT_LIMIT: Duration = Duration::from_secs(5);
const START_LIMIT: Duration = Duration::from_secs(30);
/// An interval that is longer than a client with one request lives.
const NO_SECOND_REQUEST: Duration = Duration::from_secs(24 * 3600);

const OUTSIDE: &str = "the outside client";

#[derive(Default)]
pub(crate) struct Recorded {
    pub samples: Vec<Sample>,
    /// The latest error, or `None` after a success, for each check and sender.
    latest: BTreeMap<(usize, Option<usize>), Option<String>>,
    /// A summary of `samples`, for each check and sender.
    newest: BTreeMap<(usize, Option<usize>), Latest>,
    /// Why each client last exited.
    exits: BTreeMap<Option<usize>, String>,
    /// How many kept-alive connections of each check were closed by the other side.
    pub reconnections: BTreeMap<usize, usize>,
    pub canaries: Reports,
    pub outputs: Outputs,
}

impl Recorded {
    fn add(&mut self, node: Option<usize>, finished: Finished, now: Seconds) {
        let Finished { check, latency, error, wrong_answer, wrong_status, oldest_pending, reconnections, .. } =
            finished;
        self.latest.insert((check, node), error.clone());
        let latency = latency.as_secs_f64();
        // A request from the setup may predate the check's first success. A command cannot, as its runs do not overlap.
        if now <= 0.0 || (now <= latency && node.is_some()) {
            return;
        }
        *self.reconnections.entry(check).or_default() += reconnections;
        let start = (now - latency).max(0.0);
        let newest = self.newest.entry((check, node)).or_default();
        newest.settled = now - oldest_pending.as_secs_f64();
        match &error {
            None if newest.success < Some(start) => newest.success = Some(start),
            Some(error) if newest.failure.as_ref().is_none_or(|(at, _)| *at < start) => {
                newest.failure = Some((start, error.clone()));
            }
            _ => {}
        }
        self.samples.push(Sample {
            check,
            node,
            start,
            latency,
            error,
            wrong_answer,
            wrong_status,
            lacks_values: false,
        });
    }

    /// A success from before a node's restart does not show that its requests work now.
    fn forget_latest(&mut self, node: usize) {
        self.latest.retain(|(_, sender), _| *sender != Some(node));
    }
}

pub(crate) struct Traffic<'a> {
    lab: &'a dyn ChaosTarget,
    scenario: &'a Scenario,
    runtime: Handle,
    clock: Clock,
    /// The ClusterIP of the cluster's DNS server.
    pub dns: Option<Ipv4Addr>,
    /// The load balancer addresses of the Services that outside checks name, by check.
    pub addresses: BTreeMap<usize, IpAddr>,
    /// Dropping the sender stops the node's client.
    clients: BTreeMap<usize, oneshot::Sender<()>>,
    /// The same for commands and the outside client.
    commands: Vec<oneshot::Sender<()>>,
    tasks: Vec<JoinHandle<()>>,
    pub recorded: Shared<Recorded>,
}

impl<'a> Traffic<'a> {
    pub fn new(lab: &'a dyn ChaosTarget, scenario: &'a Scenario, runtime: Handle, clock: Clock) -> Self {
        let (dns, addresses, clients, commands, tasks, recorded) = Default::default();
        Self { lab, scenario, runtime, clock, dns, addresses, clients, commands, tasks, recorded }
    }

    pub fn start(&mut self) -> Result<()> {
        let lab = self.lab;
        lab.topology().nodes.iter().try_for_each(|node| self.start_client(&node.name))?;
        if repeated(self.scenario).any(|(_, check)| check.from == Origin::Outside) {
            let stop = self.spawn_client(None)?;
            self.commands.push(stop);
        }
        for (index, check) in repeated(self.scenario) {
            if let Probe::Command { argv, directory } = &check.probe {
                let (stop, stopped) = oneshot::channel();
                let command = Command::from(host::command(lab, argv, directory));
                let task = repeat(command, index, check.clone(), self.recorded.clone(), self.clock.clone(), stopped);
                self.tasks.push(self.runtime.spawn(task));
                self.commands.push(stop);
            }
        }
        Ok(())
    }

    /// Does nothing if the node has a client already.
    pub fn start_client(&mut self, node: &str) -> Result<()> {
        let index = self.lab.topology().index(node)?;
        if self.clients.contains_key(&index) {
            return Ok(());
        }
        self.recorded.lock().forget_latest(index);
        let stop = self.spawn_client(Some(index))?;
        self.clients.insert(index, stop);
        Ok(())
    }

    /// The name and the command of a node's client, or of the outside client.
    fn client(&self, index: Option<usize>) -> Result<(&'a str, Command)> {
        let lab = self.lab;
        Ok(match index.map(|index| lab.topology().nodes[index].name.as_str()) {
            Some(node) => (node, lab.client_command(node)?.into()),
            None => (OUTSIDE, lab.outside_client_command()?.into()),
        })
    }

    fn spawn_client(&mut self, index: Option<usize>) -> Result<oneshot::Sender<()>> {
        let (node, mut command) = self.client(index)?;
        // Its own process group keeps Ctrl-C from it.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let config = serde_json::to_string(&self.config(index)).unwrap_or_default() + "\n";
        let client =
            Client { index, node: node.to_owned(), recorded: self.recorded.clone(), clock: self.clock.clone() };
        let (stop, stopped) = oneshot::channel();
        self.tasks.push(self.runtime.spawn(client.supervise(command, config, stopped)));
        Ok(stop)
    }

    pub fn stop_client(&mut self, node: &str) {
        self.clients.retain(|index, _| self.lab.topology().nodes[*index].name != node);
    }

    pub fn stop(&mut self) {
        self.clients.clear();
        self.commands.clear();
        self.runtime.block_on(futures::future::join_all(self.tasks.drain(..)));
    }

    /// Succeeds if every check's latest result from every sender is a success.
    pub(crate) fn all_pass(&self) -> Result<(), String> {
        let (recorded, nodes) = (self.recorded.lock(), &self.lab.topology().nodes);
        for (index, check) in repeated(self.scenario) {
            for sender in self.senders(check) {
                let error = match recorded.latest.get(&(index, sender)) {
                    Some(None) => continue,
                    Some(Some(error)) => error,
                    None => recorded.exits.get(&sender).map_or("no result", String::as_str),
                };
                let from = sender.map(|node| format!(" from {}", nodes[node].name)).unwrap_or_default();
                return Err(format!("check {:?} fails{from}: {error}", check.name));
            }
        }
        Ok(())
    }

    /// The latest results of a check, with the name of each sender.
    pub fn latest(&self, index: usize) -> Vec<(&str, Latest)> {
        let (recorded, nodes) = (self.recorded.lock(), &self.lab.topology().nodes);
        let other = if self.scenario.checks[index].from == Origin::Outside { OUTSIDE } else { "this machine" };
        let latest = |sender: Option<usize>| {
            let name = sender.map_or(other, |node| nodes[node].name.as_str());
            (name, recorded.newest.get(&(index, sender)).cloned().unwrap_or_default())
        };
        self.senders(&self.scenario.checks[index]).into_iter().map(latest).collect()
    }

    fn senders(&self, check: &Check) -> Vec<Option<usize>> {
        if check.is_sent_by_nodes() { (0..self.lab.topology().nodes.len()).map(Some).collect() } else { vec![None] }
    }

    fn config(&self, node: Option<usize>) -> Config {
        let (nodes, checks) = (&self.lab.topology().nodes, self.scenario.checks.len() as f64);
        let stream = |(index, check): (usize, &Check)| match &check.probe {
            Probe::Request(request) => Some(Stream {
                check: index,
                request: credentials::add_to(request),
                address: self.addresses.get(&index).copied(),
                // The checks take turns too, so that an application gets no bursts.
                offset: check.interval.mul_f64(node.unwrap_or(0) as f64 + index as f64 / checks),
                interval: check.spec().round(nodes.len()),
                timeout: check.timeout,
                hang_limit: check.spec().hang_limit(nodes.len()),
                max_in_flight: self.scenario.max_in_flight(check, nodes.len()),
                reports_body: false,
            }),
            Probe::Command { .. } => None,
        };
        Config {
            dns: self.dns,
            listen: node.filter(|_| self.scenario.cluster_checks).map(|node| (nodes[node].address, REPORT_PORT).into()),
            streams: repeated(self.scenario)
                .filter(|(_, check)| check.is_sent_by_nodes() == node.is_some())
                .filter_map(stream)
                .collect(),
        }
    }

    /// Runs a check once, a request from the node with this index or from outside.
    pub(crate) fn probe_once(&self, index: usize, node: usize) -> Result<Finished> {
        let check = &self.scenario.checks[index];
        match &check.probe {
            Probe::Command { argv, directory } => {
                let mut command = Command::from(host::command(self.lab, argv, directory));
                let run = command_check::run(&mut command, &check.name, self.clock.now(), check.timeout);
                let run = self.runtime.block_on(run);
                self.recorded.lock().outputs.add(run.clone());
                Ok(Finished { error: run.error, ..Finished::default() })
            }
            Probe::Request(request) => {
                let (offset, interval) = (Duration::ZERO, NO_SECOND_REQUEST);
                let stream = Stream {
                    check: index,
                    request: credentials::add_to(request),
                    address: self.addresses.get(&index).copied(),
                    offset,
                    interval,
                    timeout: check.timeout,
                    hang_limit: Duration::ZERO,
                    max_in_flight: None,
                    reports_body: check.same_body,
                };
                let config = Config { streams: vec![stream], listen: None, ..self.config(None) };
                let (node, command) = self.client(check.is_sent_by_nodes().then_some(node))?;
                let answer = first_result(command, &config);
                let answer =
                    self.runtime.block_on(async { timeout(check.timeout + stretched(START_LIMIT), answer).await });
                let answer = answer.unwrap_or_else(|elapsed| Err(elapsed.into()));
                answer.map_err(Error::io(format!("send the request of check {:?} from {node}", check.name)))
            }
        }
    }
}

/// Starts a client, and returns the result of its first request.
async fn first_result(mut command: Command, config: &Config) -> std::io::Result<Finished> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
    let mut child = command.kill_on_drop(true).spawn()?;
    let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
        return Err(std::io::ErrorKind::BrokenPipe.into());
    };
    stdin.write_all((serde_json::to_string(config)? + "\n").as_bytes()).await?;
    let line = BufReader::new(stdout).lines().next_line().await?;
    drop(stdin);
    child.wait().await?;
    match line.map(|line| serde_json::from_str(&line)) {
        Some(Ok(Event::Request(finished))) => Ok(redacted(finished)),
        _ => Err(std::io::Error::other("the client exited without a result")),
    }
}

/// The path of a redirect may repeat a credential.
fn redacted(mut finished: Finished) -> Finished {
    if let Some(error) = finished.error.as_mut().filter(|_| finished.wrong_status.is_some()) {
        *error = credentials::redact(error, &credentials::secrets(&[]));
    }
    finished
}

/// The checks that run throughout the test, with their indexes.
fn repeated(scenario: &Scenario) -> impl Iterator<Item = (usize, &Check)> {
    scenario.checks.iter().enumerate().filter(|(_, check)| check.when == When::During)
}

struct Client {
    index: Option<usize>,
    node: String,
    recorded: Shared<Recorded>,
    clock: Clock,
}

impl Client {
    /// Restarts the client whenever it exits, until it is stopped.
    async fn supervise(self, mut command: Command, config: String, mut stopped: oneshot::Receiver<()>) {
        loop {
            let reason = match self.run(&mut command, &config, &mut stopped).await {
                Ok(None) => return,
                Ok(Some(stderr)) => format!("the client exited: {stderr}"),
                Err(error) => format!("cannot start the client: {error}"),
            };
            self.recorded.lock().exits.insert(self.index, reason);
            if timeout(RETRY_DELAY, &mut stopped).await.is_ok() {
                return;
            }
        }
    }

    /// Returns the client's stderr, or `None` if it was stopped.
    async fn run(
        &self,
        command: &mut Command,
        config: &str,
        stopped: &mut oneshot::Receiver<()>,
    ) -> std::io::Result<Option<String>> {
        let mut child = command.spawn()?;
        let (mut stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let relay = async {
            let (Some(stdin), Some(stdout)) = (&mut stdin, stdout) else { return };
            // If this fails, the client has exited and its stderr says why.
            let _ = stdin.write_all(config.as_bytes()).await;
            let mut lines = BufReader::new(stdout).lines();
            let mut transit = Transit::default();
            while let Ok(Some(line)) = lines.next_line().await {
                self.record(&line, &mut transit);
            }
        };
        let mut printed = Vec::new();
        let exited = tokio::select! {
            _ = futures::future::join(relay, command_check::read_tail(stderr, &mut printed)) => true,
            _ = stopped => false,
        };
        drop(stdin);
        if timeout(EXIT_LIMIT, child.wait()).await.is_err() {
            let _ = child.kill().await;
        }
        Ok(exited.then(|| command_check::last_line(&printed).unwrap_or_default()))
    }

    fn record(&self, line: &str, transit: &mut Transit) {
        let (mut recorded, now) = (self.recorded.lock(), self.clock.now());
        match serde_json::from_str(line) {
            // From the setup. `add` cannot tell the outside client from a command.
            Ok(Event::Request(finished))
                if self.index.is_none() && now > 0.0 && now <= finished.latency.as_secs_f64() => {}
            Ok(Event::Request(finished)) => {
                let delay = transit.delay(&finished, Instant::now());
                recorded.add(self.index, redacted(finished), now - delay.as_secs_f64());
            }
            Ok(Event::Pod(report)) => recorded.canaries.add(&self.node, &report, now),
            Err(_) => {}
        }
    }
}

/// Runs a command check, one run at a time.
async fn repeat(
    mut command: Command,
    index: usize,
    check: Check,
    recorded: Shared<Recorded>,
    clock: Clock,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut ticks = tokio::time::interval(check.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = &mut stopped => return,
            _ = ticks.tick() => {}
        }
        let start = Instant::now();
        let run = command_check::run(&mut command, &check.name, clock.now(), check.timeout).await;
        let mut recorded = recorded.lock();
        let (latency, error) = (start.elapsed(), run.error.clone());
        recorded.add(None, Finished { check: index, latency, error, ..Finished::default() }, clock.now());
        recorded.outputs.add(run);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_success_does_not_settle_an_older_request() {
        let mut recorded = Recorded::default();
        recorded.add(Some(0), Finished { oldest_pending: Duration::from_secs(4), ..Finished::default() }, 10.0);
        let latest = &recorded.newest[&(0, Some(0))];
        assert_eq!((latest.success, latest.settled), (Some(10.0), 6.0));
    }

    #[test]
    fn a_command_that_runs_into_the_first_fault_counts() {
        let mut recorded = Recorded::default();
        for (sender, now) in [(None, 0.0), (Some(0), 1.0), (None, 1.0)] {
            recorded.add(sender, Finished { latency: Duration::from_secs(2), ..Finished::default() }, now);
        }
        assert!(matches!(recorded.samples[..], [Sample { node: None, start: 0.0, .. }]));
    }

    #[test]
    fn a_restarted_node_has_no_latest_result_but_keeps_its_samples() {
        let mut recorded = Recorded::default();
        for sender in [None, Some(0), Some(1)] {
            recorded.add(sender, Finished::default(), 1.0);
        }
        recorded.forget_latest(1);
        assert_eq!(recorded.latest.keys().copied().collect::<Vec<_>>(), [(0, None), (0, Some(0))]);
        assert_eq!(recorded.samples.len(), 3);
    }
}
