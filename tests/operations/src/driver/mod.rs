//! Runs a plan on a lab, and records what happened.

mod audit;
mod ballast;
mod clones;
mod command;
mod faults;
mod lab;
mod lost_nodes;
mod operator;
mod settle;
mod trash;
mod view;

use std::fs;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;

use self::command::{Control, POLL_PERIOD, join};
use self::faults::Target;
use self::lab::Lab;
use self::operator::Operator;
use self::settle::{Settler, until};
use self::view::{ControlPlane, RestoreStatus};
use crate::action::{Action, Kind, NODES, Node};
use crate::history::{Ending, History, Observation, Operation, Outcome, Round};
use crate::journal::now;
use crate::model;
use crate::plan::{self, Fault, Step};

/// A failed operation is resumed this often, and then until half of the time limit has passed.
const MIN_RESUMES: u32 = 2;

#[derive(clap::Args)]
pub struct Args {
    #[arg(long)]
    seed: u64,
    /// Run only these operations, and the exports and backups that they need
    #[arg(long, value_delimiter = ',')]
    only: Vec<Kind>,
    /// Directory with the programs to test, including trellis-lab
    #[arg(long)]
    bin_dir: PathBuf,
    /// Archive of the image trellis.local/test/operations:1, which has this program in /bin
    #[arg(long)]
    image: PathBuf,
    /// New directory for the history, the logs and the archives
    #[arg(long)]
    output: PathBuf,
    /// Directory of all labs
    #[arg(long)]
    lab_dir: PathBuf,
    /// Multiplies the time limits
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    timeout_scale: u32,
    /// Leave the lab running
    #[arg(long)]
    keep: bool,
}

struct Driver<'a> {
    lab: &'a Lab,
    history: History,
    /// The cluster when it last settled.
    current: Observation,
    is_expanded: bool,
    has_trash: bool,
}

pub fn run(args: &Args) -> Result<History> {
    let lab = &Lab::up(args)?;
    let mut only = args.only.clone();
    let has_trash = trash::is_supported(lab);
    if only.is_empty() && !has_trash {
        eprintln!("these programs have no volume trash, so nothing is undeleted");
        let newer = [Kind::TrashClaim, Kind::Undelete, Kind::Expire, Kind::Abandon, Kind::Purge, Kind::Clone];
        only.extend(Kind::value_variants().iter().filter(|kind| !newer.contains(kind)));
    }
    let rounds = plan::generate(args.seed, &only);
    let planned: Vec<_> = rounds.iter().flat_map(|round| &round.steps).map(|step| step.action.clone()).collect();
    if planned.iter().any(|action| matches!(action.kind(), Kind::RestoreNamespace | Kind::RestoreObjects)) {
        ballast::create(lab)?;
    }
    let current = Settler::new(lab).settle().context("the applications did not start")?;
    let mut driver =
        Driver { lab, history: History { planned, ..History::default() }, current, is_expanded: false, has_trash };
    let result = driver.run(&rounds);
    fs::write(lab.output.join("history.json"), serde_json::to_vec(&driver.history)?)?;
    if result.is_err() || driver.has_failed() {
        lab.run("trellis get nodes,pv,pvc,pods,events -A -o wide");
        lab.run("trellis get pv,pvc,pods -A -o yaml");
        lab.run("trellis cluster restore-status");
        lab.run("trellis cluster status");
    }
    result.map(|()| driver.history)
}

impl Driver<'_> {
    /// Stops at the first violation, so that the logs end there.
    fn run(&mut self, rounds: &[plan::Round]) -> Result<()> {
        for round in rounds {
            for action in self.run_round(&round.steps, Some(&round.fault))? {
                if !self.has_failed() {
                    self.run_round(&[Step { action, delay_ms: 0 }], None)?;
                }
            }
            if self.has_failed() {
                return Ok(());
            }
        }
        eprintln!("cutting the power of all nodes, and reading the volumes back");
        faults::power_cut(self.lab, &NODES, Duration::ZERO)?;
        if let (Err(error), Some(last)) = (Settler::new(self.lab).settle(), self.history.rounds.last_mut()) {
            last.ending = Ending::Stuck(format!("after the last power cut, {error:#}"));
        }
        self.history.writers = self.lab.writers()?;
        Ok(())
    }

    fn has_failed(&self) -> bool {
        !model::judge(&self.history).violations.is_empty()
    }

    /// A round without a fault is a retry. Returns the operations that did not reach their goal.
    fn run_round(&mut self, steps: &[Step], fault: Option<&Fault>) -> Result<Vec<Action>> {
        let (lab, before, is_retry) = (self.lab, self.current.clone(), fault.is_none());
        let actions: Vec<_> = steps.iter().map(|step| retarget(&step.action, &before)).collect();
        let title =
            format!("{} {}: {actions:?}", if is_retry { "retry" } else { "round" }, self.history.rounds.len() + 1);
        eprintln!("{title}");
        lab.log(&title);
        let earlier_restore = until(lab, || RestoreStatus::read(lab))?.id;
        let leader = until(lab, || ControlPlane::read(lab)?.leader().context("the control plane has no leader"))?;
        let mut earlier = self.history.rounds.iter().flat_map(|round| &round.operations);
        let was_rebuilt = earlier.any(|operation| operation.action.kind() == Kind::RestoreCluster);
        let operator =
            &Operator { lab, before: &before, earlier_restore, is_retry, was_rebuilt, expiries: Mutex::default() };
        let controls: Vec<_> = steps.iter().map(|_| Control::default()).collect();
        // The other operations would be over before this one has begun.
        let slow = actions.iter().zip(&controls).find(|(action, _)| action.starts_slowly());
        let (injected, mut operations) = thread::scope(|scope| {
            let mut threads = Vec::new();
            for ((step, action), control) in steps.iter().zip(&actions).zip(&controls) {
                threads.push(scope.spawn(move || {
                    if let Some((slow, control)) = slow.filter(|_| !action.starts_slowly()) {
                        while !control.is_finished() && !operator::is_under_way(lab, slow, control) {
                            thread::sleep(POLL_PERIOD);
                        }
                    }
                    thread::sleep(Duration::from_millis(step.delay_ms));
                    operator.start(action, control)
                }));
            }
            let target = Target { action: &actions[0], control: &controls[0], leader };
            let injected = fault.map_or(Ok(None), |fault| faults::inject(operator, fault, &target));
            (injected, threads.into_iter().map(join).collect::<Vec<_>>())
        });
        let fault = injected.context("cannot heal the fault")?;

        let ending = self.finish(operator, &mut operations);
        let failed = operations.iter().filter(|each| !each.reached_goal()).map(|each| each.action.clone()).collect();
        self.history.expiries.append(&mut operator.expiries.lock().unwrap_or_else(PoisonError::into_inner));
        let (ended, is_settled) = (now(), matches!(ending, Ending::Settled(_)));
        let audit = if is_settled && self.has_trash { Some(until(lab, || audit::read(lab))?) } else { None };
        self.history.rounds.push(Round { before, operations, fault, is_retry, ending, ended, audit });
        self.history.writers = lab.writers()?;
        for action in &actions {
            if let Action::Clone { claim, .. } = *action
                && !self.has_failed()
            {
                until(lab, || clones::delete(lab, claim))?;
            }
        }
        Ok(failed)
    }

    fn finish(&mut self, operator: &Operator<'_>, operations: &mut [Operation]) -> Ending {
        let mut settler = Settler::new(self.lab);
        settler.is_rebuilt = operations.iter().any(|each| each.action.kind() == Kind::RestoreCluster);
        // A clone may be waiting for any of the others.
        operations.sort_by_key(|each| each.action.kind() == Kind::Clone);
        for operation in operations.iter_mut().filter(|each| operator.is_retry || each.action.needs_resuming()) {
            let deadline = Instant::now() + self.lab.limit / 2;
            let mut resumes = 0;
            while can_resume(operation) && (resumes < MIN_RESUMES || Instant::now() < deadline) {
                thread::sleep(Duration::from_secs(resumes.into()));
                // The operation may need a claim that only a new Pod brings back. Settling reports what stays wrong.
                let _ = settler.repair();
                operator.resume(operation);
                resumes += 1;
            }
        }
        self.is_expanded |= operations.iter().any(|each| each.action == Action::Expand && each.reached_goal());
        settler.is_expanded = self.is_expanded;
        match settler.settle() {
            Ok(observation) => {
                self.current = observation.clone();
                Ending::Settled(observation)
            }
            Err(error) => Ending::Stuck(format!("{error:#}")),
        }
    }
}

/// A damaged import that succeeded must stay in the history as it is.
fn can_resume(operation: &Operation) -> bool {
    !operation.reached_goal() && operation.exit.outcome != Outcome::Succeeded
}

/// The plan cannot know where the volumes are. This gives every move, drain and lost node something to do.
fn retarget(action: &Action, cluster: &Observation) -> Action {
    let mut action = action.clone();
    match &mut action {
        Action::Move { claim, to }
        | Action::CancelMove { claim, to }
        | Action::MoveToFullDisk { claim, to }
        | Action::Abandon { claim, moving_to: Some(to), .. }
            if cluster.volumes.get(claim) == Some(&*to) =>
        {
            *to = NODES[usize::from(to.0) % NODES.len()];
        }
        Action::Drain(node) | Action::LoseNode(node) => {
            let used: Vec<Node> = cluster.volumes.values().copied().collect();
            *node = used[usize::from(node.0) % used.len()];
        }
        _ => {}
    }
    action
}
