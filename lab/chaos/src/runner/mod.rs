//! Runs one test: set up, inject the faults, heal, judge, clean up.

mod data;
mod failed_setup;
mod hooks;
mod injection;
mod inspection;
mod judgement;
mod leaks;
mod outside;
mod pages;
mod phases;
mod recovery;
mod scope;
mod setup;
mod survival;
mod waiting;

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use tokio::runtime::Runtime;
use trellis_lab_core::base::concurrency::threaded_runtime;

pub use self::failed_setup::{prepare_report, report_error};
pub(crate) use self::inspection::Trial;
pub(crate) use self::{
    inspection::{Inspector, list_claims, list_objects, with_application},
    scope::Deployed,
};
use super::{
    application::Application,
    checks::{api_clients::ApiClients, convergence},
    clock::{Clock, Shared},
    data::{DataChecks, Surroundings},
    diagnostics::logs::PodLogs,
    environment::{
        credentials,
        members::{self, Member},
    },
    faults, interrupt,
    observer::{self, Observed, Visible},
    outages::recovery::Unrecovered,
    output::console::Console,
    report::{Report, Verdict, printable},
    scenario::Scenario,
    traffic::Traffic,
};
use crate::{
    Error, Result, admission,
    backend::{ChaosTarget, chaos_lock},
    cluster::Client,
    environment::timing,
    output::report_directory::{Logs, ReportDirectory},
    record::{FaultRecord, Timing},
};

const POLL_PERIOD: Duration = Duration::from_millis(50);

/// What the command line adds to a scenario.
#[derive(Clone, Debug)]
pub struct Options {
    /// Overrides the scenario's seed.
    pub seed: Option<u64>,
    /// The directory of the report.
    pub report: PathBuf,
    /// Keep the objects of the scenario's manifests.
    pub keep: bool,
    /// How quickly the cluster reacts to a lost node.
    pub timing: Timing,
    /// End the test instead of wiping a node that has data of another application.
    pub wipes_only_own_data: bool,
}

struct Runner<'a> {
    lab: &'a dyn ChaosTarget,
    scenario: &'a Scenario,
    seed: u64,
    timing: Timing,
    wipes_only_own_data: bool,
    progress: Console,
    waiting: Shared<waiting::Wait>,
    clock: Clock,
    api: Client,
    members: Vec<Member>,
    observed: Shared<Observed>,
    application: Application<'a>,
    traffic: Traffic<'a>,
    data: DataChecks<'a>,
    api_clients: Option<ApiClients>,
    faults: Vec<FaultRecord>,
    tracers: faults::Tracers,
    callers: Shared<faults::Callers>,
    /// Why the cluster did not converge in time. The test injects no further fault.
    unconverged: Vec<convergence::Problem>,
    /// The checks that were not seen to work again after a fault, by their indexes.
    unrecovered: BTreeMap<usize, Unrecovered>,
    /// Why the search for leaks proves nothing.
    leaks_unchecked: Option<String>,
    scope: scope::Scope,
    pages: pages::Pages,
    /// The Namespaces whose workloads must converge. Empty for all.
    namespaces: BTreeSet<String>,
    /// Of the checks that run before or after the faults.
    attempts: Vec<phases::Attempts>,
    pod_logs: Option<PodLogs>,
    /// Declared last, so that it is dropped after everything that uses it.
    runtime: Runtime,
}

/// Runs the test and writes its report. The lab is healed afterwards, also after an error or a signal.
///
/// An error means that no fault was injected, or that the report could not be written.
pub fn run(lab: &dyn ChaosTarget, scenario: &Scenario, options: &Options) -> Result<Report> {
    run_planned(lab, scenario, options, |_| Ok(None))
}

/// Like [`run`]. After the set-up, `plan` may return the same scenario with other faults and limits.
pub(crate) fn run_planned(
    lab: &dyn ChaosTarget,
    scenario: &Scenario,
    options: &Options,
    plan: impl FnOnce(Deployed<'_>) -> Result<Option<Scenario>>,
) -> Result<Report> {
    let planned = OnceCell::new();
    // No earlier verdict may remain after a refusal.
    let admitted = credentials::load(scenario).and_then(|()| admission::admit(lab, scenario));
    admitted.inspect_err(|_| drop(ReportDirectory::create(&options.report)))?;
    let _lock = chaos_lock(lab)?;
    let adapt = |scenario: &Scenario| match lab.remote() {
        Some(context) => admission::adapt(context, scenario),
        None => Ok(timing::lengthen(options.timing, scenario)),
    };
    let scenario = &adapt(scenario)?;
    let directory = ReportDirectory::create(&options.report)?;
    let mut runner = Runner::new(lab, scenario, options)?;
    let prepared = runner.set_up().and_then(|()| runner.offer_to(plan)?.as_ref().map(adapt).transpose());
    if let Ok(Some(replacement)) = &prepared {
        runner.scenario = planned.get_or_init(|| replacement.clone());
    }
    if let Err(error) = prepared.and_then(|_| runner.watch_callers()) {
        runner.callers.lock().finish();
        runner.traffic.stop();
        runner.data.stop();
        runner.report_failed_setup(&error, options);
        runner.clean_up(options.keep);
        return Err(error);
    }
    let logs = Logs::mark(lab);
    let mut finished = runner.inject_all();
    if finished.is_err() {
        runner.progress.done(if lab.remote().is_some() { "healing the cluster" } else { "healing the lab" });
        runner.callers.lock().finish();
        if let Err(error) = faults::heal_all(lab) {
            runner.progress.done(&format!("cannot heal the lab: {error}"));
        }
    } else {
        finished = runner.read_data().and_then(|()| runner.check_after()).and_then(|()| runner.find_leaks());
    }
    let finished = finished.and_then(|()| runner.wait_for_final_results());
    let report = runner.judge(finished.err());
    runner.callers.lock().finish();
    let written = directory
        .write(&report, &logs, lab)
        .and_then(|()| directory.write_scenario(runner.scenario, &report, lab.topology()));
    runner.clean_up(options.keep);
    match written {
        // A violation that was proved must not look like a test that could not run.
        Err(error) if report.verdict() == Verdict::Failed => {
            runner.progress.done(&format!("cannot write the report: {error}"));
            Ok(report)
        }
        written => written.map(|()| report),
    }
}

/// Gives the lab its own timing back after a test that was killed. A test that is running keeps its timing.
pub fn restore_timing(lab: &dyn ChaosTarget) -> Result<()> {
    match chaos_lock(lab) {
        Ok(_lock) => timing::restore(lab),
        Err(Error::Lacking { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

impl<'a> Runner<'a> {
    fn new(lab: &'a dyn ChaosTarget, scenario: &'a Scenario, options: &Options) -> Result<Self> {
        let runtime = threaded_runtime(2)?;
        interrupt::watch()?;
        let (clock, members) = (Clock::default(), members::connect(lab)?);
        let api = Client::open(lab)?;
        let observed = observer::start(runtime.handle(), &api, &members, &Visible::of(lab), &clock);
        let test = Surroundings {
            clock: clock.clone(),
            observed: observed.clone(),
            converge_within: scenario.converge_within,
        };
        Ok(Self {
            lab,
            scenario,
            seed: options.seed.or(scenario.seed).unwrap_or_else(|| rand::random::<u32>().into()),
            timing: options.timing,
            wipes_only_own_data: options.wipes_only_own_data,
            progress: Console::new(clock.clone()),
            waiting: Shared::default(),
            api,
            observed,
            members,
            application: Application::new(lab, scenario),
            traffic: Traffic::new(lab, scenario, runtime.handle().clone(), clock.clone()),
            data: DataChecks::new(lab, runtime.handle().clone(), test),
            clock,
            api_clients: None,
            faults: Vec::new(),
            tracers: faults::Tracers::default(),
            callers: Shared::default(),
            unconverged: Vec::new(),
            unrecovered: BTreeMap::new(),
            leaks_unchecked: None,
            scope: scope::Scope::default(),
            pages: pages::Pages::default(),
            namespaces: BTreeSet::new(),
            attempts: Vec::new(),
            pod_logs: None,
            runtime,
        })
    }

    /// Polls until `attempt` succeeds. The inner error is its last one at the deadline; the outer is an interrupt.
    fn poll<T, E>(&self, limit: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<Result<T, E>> {
        let deadline = Instant::now() + limit;
        self.begin_wait();
        loop {
            interrupt::check()?;
            match attempt() {
                Err(_) if Instant::now() < deadline => thread::sleep(POLL_PERIOD),
                finished => return Ok(finished),
            }
        }
    }

    /// Like [`Runner::poll`], for a state that the test cannot go on without.
    fn wait<T>(&self, what: &str, mut attempt: impl FnMut() -> Result<T, String>) -> Result<T> {
        let limit = self.scenario.converge_within;
        let shown = || attempt().inspect_err(|last| self.announce_wait(last));
        let timed_out = |last: String| Error::deadline(what, limit, printable(&last));
        self.poll(limit, shown)?.map_err(timed_out)
    }

    /// What keeps the cluster from having converged, by a status of the members that is newer than `since`.
    fn problems(&self, since: Instant) -> Vec<convergence::Problem> {
        let observed = self.observed.lock();
        convergence::problems(
            &self.watched(&observed.history.objects),
            observed.control_plane(since),
            self.lab.topology(),
        )
    }

    fn wait_until_healthy(&self) -> Result<()> {
        let since = Instant::now();
        let limit = self.scenario.converge_within;
        let attempt = || {
            let problems = self.problems(since);
            if problems.is_empty() {
                return Ok(());
            }
            self.announce_problems(&problems);
            Err(Vec::from_iter(problems.into_iter().map(|problem| problem.message)).join("; "))
        };
        let timed_out =
            |last: String| Error::deadline("a healthy cluster before the first fault", limit, printable(&last));
        self.poll(limit, attempt)?.map_err(timed_out)
    }
}
