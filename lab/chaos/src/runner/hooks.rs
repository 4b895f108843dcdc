//! Runs the scenario's hooks. They may be what makes a Pod Ready, so they wait only until the containers have started.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_proto::patience::stretched;

use super::Runner;
use crate::{
    Error, Result, data,
    dependencies::belongs_to_test,
    objects::{self, Metadata, PodState},
    relay::Failure,
    report::printable,
    scenario::{Hook, HookTime},
};

/// How long a Pod that is not Ready may take to listen.
const START_DELAY: Duration = Duration::from_secs(5);
/// In this time, the controllers create the Pods that are still missing.
const MIN_DELAY: Duration = Duration::from_secs(1);
/// How long a hook may fail although everything is Ready.
const READY_PATIENCE: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Exits with the shell's code for a missing program.
const FIND_PROGRAMS: &str =
    r#"for one; do command -v "$one" >/dev/null || { echo "$one: not found"; exit 127; }; done"#;

/// The cluster before a batch of faults. A returning node's Pods have the status from that time until it reports anew.
pub(super) struct Departure {
    /// The node and the ID of each container.
    containers: BTreeSet<(String, String)>,
    faults: usize,
}

impl<'a> Runner<'a> {
    fn hooks(&self, when: HookTime) -> impl Iterator<Item = &'a Hook> {
        self.scenario.hooks.iter().filter(move |hook| hook.when == when)
    }

    pub(super) fn run_before_hooks(&self) -> Result<()> {
        for hook in self.hooks(HookTime::Before) {
            self.wait_for_containers(hook, &[], &BTreeSet::new())?;
            self.run_hook(hook)?;
        }
        Ok(())
    }

    /// Before the first fault, proves that their images can run and have their programs.
    pub(super) fn check_return_hooks(&self) -> Result<()> {
        for hook in self.hooks(HookTime::AfterReturn) {
            let programs = match &hook.command[..] {
                [shell, flag, script] if shell == "sh" && flag == "-c" => data::shell::programs(script),
                words => words.iter().take(1).cloned().collect(),
            };
            let command = [["sh", "-c", FIND_PROGRAMS, "sh"].map(str::to_owned).to_vec(), programs].concat();
            self.attempt_hook(hook, &command)?.map_err(|failure| hook_error(hook, failure))?;
        }
        Ok(())
    }

    pub(super) fn departure(&self) -> Departure {
        let observed = self.observed.lock();
        let mut containers = BTreeSet::new();
        for pod in observed.history.objects.pods() {
            containers.extend(container_ids(pod).map(|id| (objects::node_of(pod).to_owned(), id.to_owned())));
        }
        Departure { containers, faults: self.faults.len() }
    }

    /// Does nothing unless a fault since the departure has cut a node's power.
    pub(super) fn run_return_hooks(&self, departure: &Departure) -> Result<()> {
        let faults = self.faults[departure.faults..].iter();
        let power_cuts = faults.filter(|fault| self.scenario.faults[fault.entry].action.cuts_power());
        let nodes = Vec::from_iter(power_cuts.flat_map(|fault| fault.nodes.clone()));
        if nodes.is_empty() {
            return Ok(());
        }
        let lost = departure.containers.iter().filter(|(node, _)| nodes.contains(node));
        let lost = BTreeSet::from_iter(lost.map(|(_, id)| id.as_str()));
        for hook in self.hooks(HookTime::AfterReturn) {
            self.wait_for_containers(hook, &nodes, &lost)?;
            self.run_hook(hook)?;
        }
        Ok(())
    }

    /// Waits until the `nodes` are Ready and each Pod of the hook's Namespace has a container that is not `lost`.
    /// At the deadline the hook runs anyway, and its result tells more.
    fn wait_for_containers(&self, hook: &Hook, nodes: &[String], lost: &BTreeSet<&str>) -> Result<()> {
        let since = Instant::now();
        let mut started = None;
        let has_started = || {
            if let Some(awaited) = self.not_started(hook, nodes, lost) {
                self.announce_wait(&format!("{awaited} to start, for the {} command", hook.when));
                started = None;
                return Err(());
            }
            let waited = started.get_or_insert_with(Instant::now).elapsed();
            let delay = if self.problems(since).is_empty() { MIN_DELAY } else { START_DELAY };
            if waited >= stretched(delay) { Ok(()) } else { Err(()) }
        };
        self.poll(self.scenario.converge_within, has_started).map(drop)
    }

    fn not_started(&self, hook: &Hook, nodes: &[String], lost: &BTreeSet<&str>) -> Option<String> {
        let observed = self.observed.lock();
        let all = &observed.history.objects;
        let is_ready = |name: &str| all.get::<Node>("", name).is_none_or(|node| objects::has_condition(node, "Ready"));
        if let Some(node) = nodes.iter().find(|node| !is_ready(node)) {
            return Some(format!("node {node}"));
        }
        let is_own = |pod: &&Pod| {
            pod.namespace() == hook.namespace() && !belongs_to_test(pod) && PodState::of(pod) < PodState::Terminating
        };
        let waiting = all.pods().filter(is_own).find(|pod| container_ids(pod).all(|id| lost.contains(id)))?;
        Some(format!("Pod {}", waiting.name()))
    }

    /// Repeats the command until it succeeds, because nothing shows when a Pod that is not Ready can take it.
    fn run_hook(&self, hook: &Hook) -> Result<()> {
        self.progress.done(&format!("    running the {} command", hook.when));
        let began = Instant::now();
        let mut ready_since = None;
        let mut first_failure = None;
        self.begin_wait();
        loop {
            let Err(failure) = self.attempt_hook(hook, &hook.command)? else { return Ok(()) };
            ready_since = if self.problems(began).is_empty() { ready_since.or(Some(Instant::now())) } else { None };
            let is_hopeless = ready_since.is_some_and(|since| since.elapsed() > stretched(READY_PATIENCE));
            if failure.is_permanent() || is_hopeless || began.elapsed() > self.scenario.converge_within {
                return Err(match first_failure {
                    Some(first) if first != failure => hook_error(hook, format!("{failure}; at first: {first}")),
                    _ => hook_error(hook, failure),
                });
            }
            self.announce_wait(&format!("the {} command fails: {failure}", hook.when));
            first_failure.get_or_insert(failure);
            thread::sleep(RETRY_DELAY);
        }
    }

    fn attempt_hook(&self, hook: &Hook, command: &[String]) -> Result<Result<(), Failure>> {
        let attempt = data::run_setup(self.lab, &self.api, &hook.client(command), self.scenario.converge_within);
        attempt.map_err(|error| hook_error(hook, error))
    }
}

fn container_ids(pod: &Pod) -> impl Iterator<Item = &str> {
    objects::container_statuses(pod).map(objects::container_id).filter(|id| !id.is_empty())
}

fn hook_error(hook: &Hook, why: impl ToString) -> Error {
    Error::format(format!("the {} command failed", hook.when), printable(&why.to_string()))
}
