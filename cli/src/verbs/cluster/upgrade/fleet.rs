//! `cluster upgrade run`: upgrades one node after another, through the API only.
//!
//! A node's `install.sh` starts a rollback timer before it replaces anything, since a broken agent could not be told to
//! roll back. The timer is cancelled only by a second Pod, which the new programs have to start.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::api::cluster_client::ClusterClient;
use trellis_proto::api::images_client::ImagesClient;
use trellis_proto::api::{NodeVersions, RemoveImageRequest, TransferLeaderRequest};
use trellis_proto::patience::stretched;
use trellis_proto::version;

use super::old_workloads;
use super::plan::{Goal, Machine, Role, Version, check_level, plan};
use super::pod::{self, Task};
use super::release::Release;
use super::{Action, call};
use crate::error::CliError;
use crate::global::Global;
use crate::output::{self, table};
use crate::session::{Query, Session};
use crate::verbs::cluster::members;
use crate::verbs::image;

const POLL_PERIOD: Duration = Duration::from_secs(1);
/// For a cluster that is unhealthy between two nodes.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(60);
/// A daemon that crashes soon after its start should do so before the confirmation.
const HEALTHY_FOR: Duration = Duration::from_secs(10);
/// How long a node may take to roll back and report, after its timer has fired.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(180);
const MAX_LAG_ENTRIES: u64 = 1000;
const IMAGE_REMOVAL_ATTEMPTS: usize = 10;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The release, one tarball for each architecture. SHA256SUMS or TARBALL.sha256 must be next to it.
    #[arg(required = true, value_name = "TARBALL")]
    tarballs: Vec<PathBuf>,
    /// How long a node has to become healthy before it rolls itself back, from 1m to 24h
    #[arg(long, default_value = "10m", value_parser = crate::duration::limit, value_name = "DURATION")]
    timeout: Duration,
    /// Leave out this worker, for example because it is down (repeatable)
    #[arg(long, value_name = "NODE")]
    skip: Vec<String>,
    /// Only check the tarballs and the cluster, and print the order and the workloads that would change
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(global: &Global, args: Args) -> Result<(), CliError> {
    if !(60..=86_400).contains(&args.timeout.as_secs()) {
        return Err(CliError::Usage("--timeout must be between 1m and 24h".into()));
    }
    let releases = open_releases(&args.tarballs)?;
    let Some(target) = releases.first().map(|release| release.version) else { return Ok(()) };
    let architectures = releases.iter().map(|release| release.architecture).collect();
    let goal = Goal { version: target, architectures, skipped: args.skip };
    // This adds missing members to the context, which is therefore opened again.
    let level = members::ask(&Session::open(global)).await?.feature_level;
    check_level(level).map_err(CliError::local)?;
    let session = Session::open(global);
    let mut left = await_plan(&session, &goal).await?;
    if !left.is_empty() {
        let rows: Vec<Vec<String>> = left.iter().map(|machine| row(machine, target)).collect();
        output::print(&table::render(["NODE", "ROLE", "FROM", "TO"], &rows))?;
        let target_level = version::feature_level(&target.to_string());
        old_workloads::warn(&session, level, target_level).await?;
        if args.dry_run {
            return Ok(());
        }
        if target_level.is_none_or(|highest| highest > level) {
            let held = call(session.conn()?, Action::Hold).await?;
            output::print(&format!("holding feature level {}\n", held.feature_level))?;
        }
    }
    let mut done: Vec<String> = Vec::new();
    while let Some(machine) = left.first() {
        let name = output::escaped(&machine.name);
        if done.contains(&machine.name) {
            return Err(CliError::Local(format!("node {name} was upgraded, but no longer runs {target}")));
        }
        let is_suitable = |release: &&Release| machine.architecture.as_deref() == Some(release.architecture);
        let release = releases.iter().find(is_suitable).ok_or_else(|| CliError::local("no tarball suits the node"))?;
        let label = format!("[{}/{}] {name}", done.len() + 1, done.len() + left.len());
        NodeUpgrade { session: &session, machine, release, timeout: args.timeout, label }.run().await?;
        done.push(machine.name.clone());
        left = await_plan(&session, &goal).await?;
    }
    let except = if goal.skipped.is_empty() { String::new() } else { format!(" except {}", goal.skipped.join(", ")) };
    output::print(&format!("all nodes{except} run {target}\n"))?;
    if call(session.conn()?, Action::Status { output: None }).await?.held {
        output::print(
            "The feature level is held. Test your applications, then run `trellis cluster upgrade finalize`.\n",
        )?;
    }
    Ok(())
}

fn open_releases(paths: &[PathBuf]) -> Result<Vec<Release>, CliError> {
    let mut releases: Vec<Release> = Vec::new();
    for path in paths {
        let refuse = |why: String| CliError::Local(output::escaped(&format!("{}: {why}", path.display())));
        let release = Release::open(path).map_err(|error| refuse(error.to_string()))?;
        if let Some(other) = releases.iter().find(|other| other.version != release.version) {
            return Err(refuse(format!("it is release {}, but another tarball is {}", release.version, other.version)));
        }
        if releases.iter().any(|other| other.architecture == release.architecture) {
            return Err(refuse(format!("another tarball is for {} too", release.architecture)));
        }
        releases.push(release);
    }
    Ok(releases)
}

fn row(machine: &Machine, target: Version) -> Vec<String> {
    vec![output::escaped(&machine.name), machine.role.to_string(), version_text(machine), target.to_string()]
}

fn version_text(machine: &Machine) -> String {
    machine.version().map_or_else(|| "<unknown>".to_owned(), |version| version.to_string())
}

async fn await_plan(session: &Session, goal: &Goal) -> Result<Vec<Machine>, CliError> {
    let (deadline, mut has_told) = (Instant::now() + stretched(HEALTH_TIMEOUT), false);
    loop {
        let obstacle = match observe(session, goal.version).await {
            Ok(machines) => match plan(&machines, goal) {
                Ok(left) => return Ok(left.into_iter().cloned().collect()),
                Err(obstacle) if obstacle.is_temporary() => output::escaped(&obstacle.to_string()),
                Err(obstacle) => return Err(CliError::Local(output::escaped(&obstacle.to_string()))),
            },
            Err(error) if error.is_unreachable() && Instant::now() < deadline => error.to_string(),
            Err(error) => return Err(error),
        };
        if Instant::now() >= deadline {
            return Err(CliError::Local(format!("{obstacle}; repair it and repeat the command, or --skip a worker")));
        }
        if !std::mem::replace(&mut has_told, true) {
            eprintln!("waiting: {obstacle}");
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

async fn observe(session: &Session, target: Version) -> Result<Vec<Machine>, CliError> {
    let status = call(session.conn()?, Action::Status { output: None }).await?;
    let cluster = members::ask(session).await?;
    let nodes: Vec<Node> = session.list_typed(&Query::default()).await?;
    let pods = pod::list(session).await?;
    let newest_index = cluster.members.iter().filter_map(|member| member.matched_log_index).max().unwrap_or(0);
    let machine = |NodeVersions { name, member, agent, netd }| {
        let raft = cluster.members.iter().find(|member| member.name == name);
        let role = match raft {
            Some(member) if member.id == cluster.leader_id => Role::Leader,
            Some(_) => Role::Follower,
            None => Role::Worker,
        };
        let is_lagging = raft.filter(|_| role == Role::Follower).is_some_and(|member| {
            member.reachable != Some(true) || member.matched_log_index.unwrap_or(0) + MAX_LAG_ENTRIES < newest_index
        });
        let node = nodes.iter().find(|node| node.metadata.name.as_ref() == Some(&name));
        let info = node.and_then(|node| node.status.as_ref()?.node_info.as_ref()).filter(|_| agent.is_some());
        let daemons = [("control plane", member), ("agent", agent), ("netd", netd)];
        Machine {
            role,
            is_lagging,
            architecture: info.map(|info| info.architecture.clone()),
            daemons: daemons.into_iter().filter_map(|(daemon, version)| Some((daemon, version?))).collect(),
            is_unconfirmed: pods.iter().any(|pod| pod.node == name && pod.version == Some(target)),
            name,
        }
    };
    Ok(status.nodes.into_iter().map(machine).collect())
}

struct NodeUpgrade<'a> {
    session: &'a Session,
    machine: &'a Machine,
    release: &'a Release,
    timeout: Duration,
    label: String,
}

/// What a node is expected to run.
#[derive(Clone, Copy)]
enum Expected {
    Release(Version),
    AnyOneRelease,
}

impl NodeUpgrade<'_> {
    async fn run(&self) -> Result<(), CliError> {
        let (node, began) = (&self.machine.name, Instant::now());
        self.tell("sending the release")?;
        let archive = self.release.image().map_err(|error| {
            CliError::Local(format!("cannot write a temporary file: {error}; TMPDIR chooses the directory"))
        })?;
        image::import_file(self.session, &self.release.image_name(), archive, node).await?;
        if self.machine.role == Role::Leader {
            self.hand_over_leadership().await?;
        }
        self.tell("installing")?;
        let deadline = Instant::now() + self.timeout;
        let install = Task::Install(self.timeout);
        // A node with a broken agent reports the Pod's end only after its rollback.
        let reported_by = deadline + stretched(ROLLBACK_TIMEOUT);
        if let Err(error) = pod::run(self.session, node, self.release, install, reported_by).await {
            let healthy_by = Instant::now() + stretched(HEALTH_TIMEOUT);
            let state = match self.await_health(Expected::AnyOneRelease, healthy_by).await {
                Ok(machine) => format!("is healthy, and runs {}", version_text(&machine)),
                Err(why) => format!("needs attention: {why}"),
            };
            return Err(self.stopped(&error.to_string(), &state));
        }
        let undone = format!("rolls itself back within {} s, unless the command is repeated", self.timeout.as_secs());
        self.tell("checking its health")?;
        let target = Expected::Release(self.release.version);
        self.await_health(target, deadline).await.map_err(|why| self.stopped(&why.to_string(), &undone))?;
        let confirmed_by = deadline + stretched(HEALTH_TIMEOUT);
        let confirmed = pod::run(self.session, node, self.release, Task::Confirm, confirmed_by).await;
        confirmed.map_err(|error| self.stopped(&error.to_string(), &undone))?;
        pod::delete_all(self.session, node).await?;
        self.remove_image().await?;
        self.tell(&format!("upgraded to {} in {} s", self.release.version, began.elapsed().as_secs()))
    }

    fn tell(&self, progress: &str) -> Result<(), CliError> {
        output::print(&format!("{}: {progress}\n", self.label))
    }

    fn stopped(&self, why: &str, state: &str) -> CliError {
        let node = &self.machine.name;
        CliError::Local(output::escaped(&format!(
            "cannot upgrade node {node}: {why}\nNode {node} {state}. No further node was changed."
        )))
    }

    /// Spares the cluster an election timeout. A single member refuses, and is restarted all the same.
    async fn hand_over_leadership(&self) -> Result<(), CliError> {
        let transfer =
            |chan| async move { ClusterClient::new(chan).transfer_leader(TransferLeaderRequest::default()).await };
        match self.session.conn()?.call(transfer).await {
            Ok(_) => self.tell("handed over the leadership"),
            Err(_) => Ok(()),
        }
    }

    /// Waits until the node has been healthy for a while. The error is the last reason why it was not.
    async fn await_health(&self, expected: Expected, deadline: Instant) -> Result<Machine, Unhealthy> {
        let mut healthy_since = None;
        loop {
            match self.check_health(expected).await {
                Ok(machine) if healthy_since.get_or_insert_with(Instant::now).elapsed() >= HEALTHY_FOR => {
                    return Ok(machine);
                }
                Ok(_) => {}
                Err(why) if Instant::now() >= deadline => return Err(why),
                Err(_) => healthy_since = None,
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    async fn check_health(&self, expected: Expected) -> Result<Machine, Unhealthy> {
        let machines = observe(self.session, self.release.version).await?;
        let machine = machines.into_iter().find(|machine| machine.name == self.machine.name).ok_or(Unhealthy::Gone)?;
        machine.check_health()?;
        let version = match expected {
            Expected::Release(version) => Some(version),
            Expected::AnyOneRelease => machine.version(),
        };
        if version.is_some_and(|version| machine.runs(version)) {
            return Ok(machine);
        }
        let daemons = machine.daemons.iter().map(|(name, daemon)| format!("{name} {}", daemon.version));
        Err(Unhealthy::Versions(daemons.collect::<Vec<_>>().join(", ")))
    }

    /// The node refuses until it has removed the Pods. An image that stays is garbage-collected like any other.
    async fn remove_image(&self) -> Result<(), CliError> {
        let request = RemoveImageRequest { node: self.machine.name.clone(), image: self.release.image_name() };
        for _ in 0..IMAGE_REMOVAL_ATTEMPTS {
            tokio::time::sleep(POLL_PERIOD).await;
            if ImagesClient::new(self.session.conn()?.chan()).remove(request.clone()).await.is_ok() {
                break;
            }
        }
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
enum Unhealthy {
    #[error(transparent)]
    Cluster(#[from] CliError),
    #[error(transparent)]
    Obstacle(#[from] super::plan::Obstacle),
    #[error("it has left the cluster")]
    Gone,
    #[error("it runs {0}")]
    Versions(String),
}
