//! What third-party clients see when the node of the Pod that they are connected to loses power or reboots.

mod log;
mod process;
mod servers;

pub(crate) use servers::host_directories;

use std::{
    net::Ipv4Addr,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use self::{log::Client, process::Clients, servers::Placement};
use crate::{
    Aim, Bench, Error, Figure, Result,
    backend::Backend,
    failover,
    network::{self, services},
    run_command, workload,
};

const PYTHON: &str = "/usr/bin/python3";
const REDIS: &str = "/usr/bin/redis-server";
const REDIS_CLI: &str = "/usr/bin/redis-cli";

const IN_POWER_CUTS: [Client; 3] = [Client::HttpKeptAlive, Client::GrpcStream, Client::RedisBlocked];
/// Redis drops its blocked clients on SIGTERM, whatever the cluster does.
const IN_REBOOTS: [Client; 3] = [Client::HttpKeptAlive, Client::HttpNewConnections, Client::GrpcStream];

const MAX_ROUNDS: usize = 10;
const TARGET_SECONDS: f64 = 2.5;
/// A client that has no answer after this long has not recovered.
const RECOVERY_LIMIT: Duration = Duration::from_secs(10);
/// Lets `redis-cli` block, and the server acknowledge its command, so that it has nothing to retransmit.
const SETTLE: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(60);

/// What all rounds share.
struct Setup<'a> {
    /// It goes down in turn with the leader's node.
    worker: &'a str,
    client_node: &'a str,
    /// A process of the clients' Pod.
    client_pod: i32,
    service: Ipv4Addr,
    rounds: usize,
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    require_programs()?;
    let lab = bench.lab;
    let [.., worker, client_node] = lab.topology().nodes.as_slice() else {
        return Err(Error::Topology("two workers are needed".to_owned()));
    };
    failover::disable_flap_backoff(bench)?;
    workload::provide(lab.layout(), lab.bin_dir())?;
    services::in_namespace(bench, |bench| {
        let setup = Setup {
            worker: &worker.name,
            client_node: &client_node.name,
            client_pod: network::start(bench, "clients", &client_node.name)?.0,
            service: servers::create_service(bench.api)?,
            rounds: bench.request.failovers.min(MAX_ROUNDS),
        };
        setup.power_cuts(bench)?;
        setup.reboots(bench, 2)?;
        setup.reboots(bench, 1)
    })
}

fn require_programs() -> Result<()> {
    let has_libraries = run_command(Command::new(PYTHON).args(["-I", "-c", "import grpc, requests"])).is_ok();
    if has_libraries && Path::new(REDIS).exists() && Path::new(REDIS_CLI).exists() {
        return Ok(());
    }
    let how = "apt-get install redis-server python3-grpcio python3-requests";
    Err(Error::lacking(format!("Redis, or grpcio or Requests for {PYTHON}, is missing"), how))
}

impl Setup<'_> {
    /// Starts new servers and clients. Returns the node that is to go down, once the clients are connected to its Pod.
    fn connect(&self, bench: &Bench<'_>, round: usize, kinds: &[Client], replicas: usize) -> Result<(String, Clients)> {
        servers::remove(bench.api)?;
        let (leader, worker) = (failover::leader_of(bench.api)?, self.worker.to_owned());
        let (node, other) = if round.is_multiple_of(2) { (leader, worker) } else { (worker, leader) };
        let placement = match replicas {
            1 => Placement::Single(&other),
            _ if kinds == IN_REBOOTS => Placement::Only(&other),
            _ => Placement::Avoid(self.client_node),
        };
        let victim = servers::deploy(bench.api, &node, placement)?;
        let mut clients = Clients::start(self.client_pod, self.service, victim, kinds)?;
        clients.record(LIMIT, |log| kinds.iter().all(|kind| log.was_connected(*kind, Instant::now())))?;
        clients.record(SETTLE, |_| false)?;
        if let Some(kind) = kinds.iter().find(|kind| !clients.log.was_connected(**kind, Instant::now())) {
            let why = format!("it did not keep a connection to the Pod on {node}");
            return Err(Error::format(format!("the client {:?}", kind.label()), why));
        }
        Ok((node, clients))
    }

    fn power_cuts(&self, bench: &mut Bench<'_>) -> Result<()> {
        let mut times = IN_POWER_CUTS.map(|kind| (kind, Vec::new()));
        for round in 1..=self.rounds {
            bench.progress.now(&format!("power cut with connected clients, {round} of {}", self.rounds));
            let (node, mut clients) = self.connect(bench, round, &IN_POWER_CUTS, 2)?;
            let cut = Instant::now();
            bench.lab.kill(&node)?;
            // The node stays off meanwhile, because its return could end the connections too.
            let recorded = await_recovery(&mut clients, &IN_POWER_CUTS, cut);
            failover::revive(bench, &node).and(recorded)?;
            for (kind, seconds) in &mut times {
                seconds.extend(clients.log.recovery(*kind, cut).map(|time| time.as_secs_f64()));
            }
        }
        for (kind, seconds) in times {
            let (label, hung) = (kind.label(), self.rounds - seconds.len());
            let name = format!("{label}: power cut to next answer");
            if hung == 0 {
                failover::add(bench, &name, &seconds, TARGET_SECONDS);
            } else {
                let never = format!("{label}: no answer within {RECOVERY_LIMIT:?}, of {} power cuts", self.rounds);
                bench.report.add(failures(never, hung));
                bench.report.add(Figure::plain(format!("{name}, median of the others"), "s", seconds));
            }
        }
        Ok(())
    }

    /// Each round ends when the original has taken its place back, and its replacement is gone.
    fn reboots(&self, bench: &mut Bench<'_>, replicas: usize) -> Result<()> {
        let reboots = if replicas == 1 { "reboots of a single replica" } else { "reboots" };
        let mut results = IN_REBOOTS.map(|kind| (kind, Vec::new()));
        for round in 1..=self.rounds {
            bench.progress.now(&format!("reboot with connected clients, {round} of {}", self.rounds));
            let (node, mut clients) = self.connect(bench, round, &IN_REBOOTS, replicas)?;
            let begin = Instant::now();
            let stopped = bench.lab.shut_down(&node, LIMIT);
            stopped.and(failover::revive(bench, &node))?;
            servers::wait_for_replica(bench.api, &node, replicas)?;
            // Any Pod's answer counts now, and the restarted one may have its former address.
            clients.log.victim = Ipv4Addr::UNSPECIFIED;
            let back = Instant::now();
            await_recovery(&mut clients, &IN_REBOOTS, back)?;
            for (kind, results) in &mut results {
                results.extend(clients.log.results_since(*kind, begin).cloned());
                if clients.log.recovery(*kind, back).is_none() {
                    results.push(Err(format!("no answer within {RECOVERY_LIMIT:?} after {node} was back")));
                }
            }
        }
        for (kind, results) in results.into_iter().filter(|(_, results)| !results.is_empty()) {
            let errors: Vec<&String> = results.iter().filter_map(|result| result.as_ref().err()).collect();
            if let Some(error) = errors.last() {
                bench.progress.done(&format!("{}: the last error in a reboot was: {error}", kind.label()));
            }
            let unit = if kind == Client::GrpcStream { "messages" } else { "requests" };
            let name = format!("{}: failures in {} {reboots}, {} {unit}", kind.label(), self.rounds, results.len());
            bench.report.add(failures(name, errors.len()));
        }
        Ok(())
    }
}

fn await_recovery(clients: &mut Clients, kinds: &[Client], since: Instant) -> Result<()> {
    clients.record(RECOVERY_LIMIT, |log| kinds.iter().all(|kind| log.recovery(*kind, since).is_some()))
}

fn failures(name: String, count: usize) -> Figure {
    Figure::limit(name, "", vec![count as f64], Aim::AtMost(0.0))
}
