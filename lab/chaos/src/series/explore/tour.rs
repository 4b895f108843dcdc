//! Runs a [`Checklist`] on an application that is deployed once, or prints it as a scenario.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    time::Instant,
};

use toml::Table;
use trellis_model::k8s_openapi::api::core::v1::Pod;

use super::{
    Explore, SCHEDULE_FILE,
    checklist::{self, Checklist, Item, Surroundings},
    file_guard::FileGuard,
    pace,
    planner::Schedule,
    strategy::Strategy,
    write_schedule,
};
use crate::{
    Error, Options, Report, Result, Verdict,
    backend::ChaosTarget,
    call_graph::{CallGraph, Disturbance, Reach},
    checks::Status,
    cluster::Client,
    dependencies::Graph,
    derive::{Derived, Subject},
    environment::credentials,
    faults, interrupt,
    objects::{Metadata, Workload},
    output::{console::say, report_directory::ReportDirectory},
    record::Contact,
    report::{
        exploration::{Exploration, ExploredRun, Omission},
        printable,
    },
    resilience::{self, Attempts, Weakness},
    runner::{self, Inspector},
    scenario::{Scenario, document::Document, manifest::DEPLOYMENT_KEYS},
    series::Venue,
};

const NODE_FAULTS: &str = "the loss of a node, partitions and disk faults";
/// Repeats halve the rate of requests, down to this fraction of the first run's.
const MAX_SLOWDOWN: u32 = 4;

impl Explore {
    /// Derives the checks, and runs the schedules that show the common weaknesses of services.
    pub fn run_derived(
        &self,
        venue: &Venue<'_>,
        subject: &Subject,
        options: &Options,
        out: &mut dyn Write,
    ) -> Result<Verdict> {
        // If the manifests cannot be read, no earlier verdict may remain.
        ReportDirectory::create(&options.report)?;
        self.tour(venue, &subject.deployment(venue.topology())?, Some(subject), options, out)
    }

    /// What [`Explore::run_derived`] would run, as a commented scenario file.
    pub fn describe(&self, lab: &dyn ChaosTarget, subject: &Subject, options: &Options) -> Result<String> {
        let base = subject.deployment(lab.topology())?;
        let plan = |inspector: &Inspector<'_>| self.plan(lab, inspector, &base, Some(subject), 0);
        runner::with_application(lab, &base, subject.namespace.as_deref(), options, plan, |(derived, list)| {
            Ok(scenario_text(&derived, &list))
        })
    }

    pub(super) fn tour(
        &self,
        venue: &Venue<'_>,
        base: &Scenario,
        subject: Option<&Subject>,
        options: &Options,
        out: &mut dyn Write,
    ) -> Result<Verdict> {
        let (directory, mut result) = self.prepare(base, options)?;
        let (start, seed) = (Instant::now(), result.seed);
        venue.with_lab(options, |lab, options| {
            let plan = |inspector: &Inspector<'_>| self.plan(lab, inspector, base, subject, seed);
            let namespace = subject.and_then(|subject| subject.namespace.as_deref());
            runner::with_application(lab, base, namespace, options, plan, |(derived, list)| {
                let mut tour = Tour {
                    settings: self,
                    lab,
                    options,
                    derived: &derived,
                    is_paced: subject.is_some_and(|subject| subject.interval.is_none()),
                    result: &mut result,
                    started: 0,
                    confirmed: BTreeSet::new(),
                    broken: BTreeSet::new(),
                    stuck: BTreeSet::new(),
                    worn: BTreeSet::new(),
                    calls: list.calls.clone(),
                    used: BTreeMap::new(),
                };
                tour.run(&list);
                Ok(())
            })
        })?;
        result.duration = start.elapsed().as_secs_f64();
        directory.write_exploration(&result)?;
        let _ = writeln!(out, "\n{}Report: {}", result.summary(), options.report.join("index.html").display());
        Ok(result.verdict())
    }

    fn plan(
        &self,
        lab: &dyn ChaosTarget,
        inspector: &Inspector<'_>,
        base: &Scenario,
        subject: Option<&Subject>,
        seed: u64,
    ) -> Result<(Derived, Checklist)> {
        let (graph, topology) = (Graph(inspector.objects.clone()), lab.topology());
        let covered = checklist::covered(base, &graph);
        let derived = match subject {
            Some(subject) => subject.derive(base, inspector, lab)?,
            None => {
                let workloads = graph.neighbors(&covered);
                let entries = covered.iter().map(|workload| (workload.clone(), Reach::Entry)).collect();
                Derived {
                    scenario: base.clone(),
                    candidates: Vec::new(),
                    workloads,
                    entries,
                    health_only: BTreeSet::new(),
                }
            }
        };
        let calls = inspector.call_graph(if subject.is_some() { &derived.workloads } else { &covered });
        let surroundings = Surroundings { graph, calls, older: &inspector.older, topology, seed };
        let list = Checklist::plan(&derived, &surroundings, self);
        if list.items.is_empty() {
            let reasons: String =
                list.omissions.iter().flat_map(|one| ["; ", &one.schedule, ": ", &one.reason]).collect();
            return Err(Error::Format { what: base.name.clone(), why: format!("no fault can be tried{reasons}") });
        }
        Ok((derived, list))
    }
}

struct Tour<'a> {
    settings: &'a Explore,
    lab: &'a dyn ChaosTarget,
    options: &'a Options,
    derived: &'a Derived,
    /// Whether the test chooses the intervals of the checks, and not the user.
    is_paced: bool,
    result: &'a mut Exploration,
    /// The number of runs, including those that had to be repeated.
    started: u64,
    /// The causes of the findings so far.
    confirmed: BTreeSet<String>,
    /// The workloads whose callers do not recover.
    broken: BTreeSet<Workload>,
    /// The workloads that the last run left broken.
    stuck: BTreeSet<Workload>,
    /// The workloads whose Pods have been through an earlier schedule.
    worn: BTreeSet<Workload>,
    calls: CallGraph,
    /// The Services that carry calls, each with the callers that no hang has met yet.
    used: BTreeMap<String, BTreeSet<Workload>>,
}

impl Tour<'_> {
    fn run(&mut self, list: &Checklist) {
        let Derived { scenario, candidates, .. } = self.derived;
        let data = scenario.data.iter().map(|data| data.name.clone());
        self.result.checks = scenario.checks.iter().map(|check| check.name.clone()).chain(data).collect();
        self.result.risks.clone_from(&list.notes);
        self.result.risks.extend(pace::longest_interval(scenario).map(|interval| {
            format!("A check was sent only every {interval:.1?}, so a shorter failure can go unseen; see --interval.")
        }));
        self.result.health_only.clone_from(&self.derived.health_only);
        self.result.not_covered.clone_from(&list.omissions);
        for candidate in candidates {
            candidate.omitted.iter().for_each(|why| self.omit(&candidate.name(), why));
        }
        let (start, mut unsupported) = (Instant::now(), None);
        for item in list.items.iter().flat_map(|item| std::iter::repeat_n(item, self.settings.seeds.max(1) as usize)) {
            if self.is_pointless(item, list) {
                continue;
            }
            let guards = list.protected.iter().map(|pod| FileGuard::start(self.lab, pod));
            match self.check_support(item).and_then(|()| guards.collect::<Result<Vec<_>>>()) {
                Err(error) => {
                    self.omit(&item.name, &error.to_string());
                    unsupported = Some(error.to_string());
                }
                _ if self.broken.contains(&item.workload) => {
                    self.omit(&item.name, "its callers do not recover; fix that first")
                }
                _ if self.result.error.is_some() => self.omit(&item.name, "the search ended early"),
                _ if self.started > 0 && start.elapsed() > self.settings.budget => {
                    self.omit(&item.name, "--budget was spent");
                    self.result.error = Some("not all schedules fit into --budget; raise it".to_owned());
                }
                Ok(guards) => {
                    let mut finished = self.run_item(item, list);
                    for guard in guards {
                        finished = guard.finish(&self.options.report).and(finished);
                    }
                    let finished = finished.and_then(|()| self.repair(list));
                    self.result.error = finished.and_then(|()| interrupt::check()).err().map(|error| error.to_string());
                }
            }
        }
        self.result.error = self.result.error.take().or(unsupported);
        self.result.findings.iter().for_each(|finding| self.calls.confirm(&finding.cause));
        self.result.calls = self.calls.judge(&list.subjects, &self.derived.entries, &self.settings.accept_untested);
        self.omit(NODE_FAULTS, "use `chaos kill-nodes --namespace`, or explore a scenario without `resilience`");
    }

    /// One missing kernel feature must not end the other schedules.
    fn check_support(&self, item: &Item) -> Result<()> {
        // The run reports an invalid schedule.
        let faults = self.schedule(item, 1).map(|schedule| schedule.scenario.faults).unwrap_or_default();
        faults.iter().try_for_each(|fault| faults::check_support(self.lab, fault))
    }

    /// Whether the earlier runs have shown that no call would meet its fault.
    fn is_pointless(&self, item: &Item, list: &Checklist) -> bool {
        let Some(service) = item.service.as_ref().filter(|_| item.strategy != Strategy::ResetCalls) else {
            return false;
        };
        if let Some(unmet) = self.used.get(service) {
            return item.is_fallback && unmet.is_empty();
        }
        // The longer fault may still meet a rare call, unless the calls take another Service.
        let mut services =
            list.items.iter().filter(|other| other.workload == item.workload).flat_map(|other| &other.service);
        item.strategy != Strategy::FailCalls
            || !self.calls.has_callers(&item.workload)
            || services.any(|other| self.used.contains_key(other))
    }

    fn omit(&mut self, what: &str, why: &str) {
        if self.result.not_covered.iter().all(|other| other.schedule != what) {
            self.result.not_covered.push(Omission { schedule: what.to_owned(), reason: why.to_owned() });
        }
    }

    /// The checks are sent `slowdown` times less often than at first.
    fn schedule(&self, item: &Item, slowdown: u32) -> Result<Schedule> {
        let mut document = pace::slowed(&self.derived.scenario, slowdown);
        let faults = item.faults_for(&document.generated(self.lab.topology())?);
        document.set("shuffle", false);
        document.0.entry("settle").or_insert_with(|| "1s".into());
        document.set("fault", faults);
        document.set("data", item.data.clone());
        // The application is deployed already. The document still names its files, for a later run.
        let scenario = document.generated(self.lab.topology())?.already_deployed();
        Ok(Schedule { name: item.name.clone(), scenario })
    }

    /// Returns the run's directory and its report.
    fn run_once(&mut self, schedule: &Schedule) -> Result<(String, Report)> {
        let seed = self.result.seed.wrapping_add(self.started);
        self.started += 1;
        let directory = format!("run-{}", self.started);
        let options =
            Options { seed: Some(seed), report: self.options.report.join(&directory), ..self.options.clone() };
        say(&format!("schedule {}: {}", self.started, schedule.name));
        let report = runner::run(self.lab, &schedule.scenario, &options)?;
        say(&format!("schedule {}: {}", self.started, report.verdict().word()));
        write_schedule(&options.report.join(SCHEDULE_FILE), schedule, seed)?;
        Ok((directory, report))
    }

    fn run_item(&mut self, item: &Item, list: &Checklist) -> Result<()> {
        let (mut schedule, mut slowdown) = (self.schedule(item, 1)?, 1);
        let mut attempts = Attempts::default();
        let mut suspicions = Vec::new();
        let (directory, report) = loop {
            let (directory, mut report) = self.run_once(&schedule)?;
            let is_refreshed = !interrupt::received() && self.refresh_suspects(item, list, &report)?;
            if is_refreshed {
                attempts.suspect(&report);
            } else if attempts.conclude(&mut report, &self.confirmed) || interrupt::received() {
                break (directory, report);
            }
            // The test's own requests may have overloaded the application.
            if report.verdict() == Verdict::Incomplete && self.is_paced && slowdown < MAX_SLOWDOWN {
                slowdown *= 2;
                schedule = self.schedule(item, slowdown)?;
            }
            let undecided = report.outcomes().find(|outcome| outcome.status == Status::NotRun);
            let why = report.error.as_deref().or(undecided.map(|outcome| outcome.summary.as_str()));
            say(&format!("repeating the schedule: {}", why.unwrap_or("two runs must agree")));
            suspicions.extend(report.findings.iter().map(|finding| (directory.clone(), finding.clone())));
        };
        self.confirmed.extend(report.findings.iter().map(|finding| finding.cause.clone()));
        for (run, finding) in suspicions.iter().filter(|(_, finding)| !self.confirmed.contains(&finding.cause)) {
            self.result.risks.push(format!("Seen in {run}, but not confirmed: {}", finding.what_broke));
        }
        self.result.add_findings(&directory, &report);
        let mut contacts = report.faults.iter().flat_map(|fault| &fault.dependency).flat_map(|one| &one.contacts);
        let was_met = item.service.is_none() || contacts.any(|(_, contact)| *contact == Contact::Met);
        if was_met || report.verdict() != Verdict::Passed {
            self.result.runs.push(ExploredRun::of(item.name.clone(), directory, &report));
        } else if self.calls.has_callers(&item.workload) {
            self.omit(&item.name, "no workload made such a call");
        }
        if report.verdict() == Verdict::Failed && self.result.failing_scenario.is_none() {
            write_schedule(&self.settings.output, &schedule, report.seed)?;
            self.result.failing_scenario = Some(self.settings.output.display().to_string());
            self.result.recording = report.recording.clone();
        }
        self.learn(item, &report);
        self.worn.clone_from(&self.derived.workloads);
        Ok(())
    }

    /// A new finding may be the damage of an earlier schedule. Returns whether a repeat will meet fresh Pods.
    fn refresh_suspects(&mut self, item: &Item, list: &Checklist, report: &Report) -> Result<bool> {
        // New Pods would not bring lost data back.
        let has_lost_data = report.findings.iter().any(|finding| finding.weakness == Weakness::LostState);
        let stuck = stuck_in(report);
        if has_lost_data || !stuck.is_subset(&list.replaceable) {
            return Ok(false);
        }
        let new = report.findings.iter().filter(|finding| !self.confirmed.contains(&finding.cause));
        let mut suspects: BTreeSet<Workload> = new.map(|finding| finding.workload.clone()).collect();
        suspects.retain(|workload| self.worn.remove(workload));
        let was_replaced = item.strategy == Strategy::Replace && suspects.remove(&item.workload);
        for workload in suspects.difference(&list.replaceable) {
            let note = format!("{workload} keeps its Pods, so an earlier schedule may have caused its finding.");
            self.result.risks.push(note);
        }
        let replaceable = &suspects & &list.replaceable;
        if replaceable.is_empty() && !was_replaced {
            return Ok(false);
        }
        for workload in replaceable.union(&stuck) {
            self.replace_pods(workload, "to confirm a finding on new ones")?;
        }
        Ok(true)
    }

    fn learn(&mut self, item: &Item, report: &Report) {
        self.stuck = stuck_in(report);
        let dependencies = report.faults.iter().filter_map(|fault| fault.dependency.as_ref());
        let contacts = BTreeMap::from_iter(dependencies.flat_map(|dependency| dependency.contacts.clone()));
        let disturbance = match item.strategy {
            Strategy::ResetCalls | Strategy::FailCalls => Some(Disturbance::Failure),
            Strategy::HangCalls => Some(Disturbance::Hang),
            _ => None,
        };
        self.calls.record(&item.workload, disturbance, report);
        if !self.stuck.is_empty() {
            self.broken.insert(item.workload.clone());
        }
        let Some(service) = &item.service else { return };
        if !contacts.is_empty() || report.availability.iter().any(resilience::was_disturbed) {
            let unmet = self.used.entry(service.clone()).or_default();
            unmet.extend(contacts.keys().cloned());
            unmet.retain(|caller| item.strategy != Strategy::HangCalls || contacts.get(caller) != Some(&Contact::Met));
        }
    }

    /// Replaces the Pods that a fault has left broken, so that the next run starts from a working application.
    fn repair(&self, list: &Checklist) -> Result<()> {
        for workload in &self.stuck {
            if !list.replaceable.contains(workload) {
                let why = "it stays broken, and is not restarted because that could lose data".to_owned();
                return Err(Error::Format { what: workload.to_string(), why });
            }
            self.replace_pods(workload, "which did not recover")?;
        }
        Ok(())
    }

    fn replace_pods(&self, workload: &Workload, why: &str) -> Result<()> {
        say(&format!("replacing the Pods of {workload}, {why}"));
        let api = Client::open(self.lab)?;
        for pod in api.list::<Pod>(&workload.namespace, "")?.iter().filter(|pod| Workload::of(pod) == *workload) {
            crate::admission::guard::check_pod(self.lab, pod)?;
            api.delete::<Pod>(&workload.namespace, pod.name(), None)?;
        }
        Ok(())
    }
}

/// The workloads that stay broken until they restart.
fn stuck_in(report: &Report) -> BTreeSet<Workload> {
    let stuck = report.findings.iter().filter(|finding| finding.weakness.needs_restart());
    stuck.map(|finding| finding.workload.clone()).collect()
}

pub(super) fn scenario_text(derived: &Derived, list: &Checklist) -> String {
    let comment = |text: &str| format!("# {}\n", printable(text));
    let tables = |key: &str, tables: Vec<Table>| {
        let mut document = Document::default();
        document.set(key, tables);
        document.to_toml()
    };
    let mut head = derived.scenario.document.clone();
    head.0.retain(|key, _| key == "name" || DEPLOYMENT_KEYS.contains(&key));
    head.set("shuffle", false);
    let mut text =
        comment("`trellis-lab chaos run FILE` injects the faults below. `chaos explore FILE` chooses them again.");
    text.extend(list.omissions.iter().map(|one| comment(&format!("Not covered: {} ({})", one.schedule, one.reason))));
    text.extend(list.notes.iter().map(|note| comment(note)));
    if credentials::are_set() {
        text += &comment("Run it with the same --header, whose value is not stored here.");
    }
    text += &head.to_toml();
    text += "\n[expect]\nresilience = true # allows outages, but no hangs, retry storms or other weaknesses\ncluster_checks = false\n";
    for candidate in &derived.candidates {
        text += &format!("\n{}", comment(&candidate.reason));
        let table = tables(candidate.key, vec![candidate.table.clone()]);
        match &candidate.omitted {
            None => text += &table,
            Some(why) => {
                text.extend([format!("Left out: {why}").as_str()].into_iter().chain(table.lines()).map(comment))
            }
        }
    }
    for item in list.items.iter().filter(|item| !item.is_fallback) {
        let mut faults = item.faults_for(&derived.scenario);
        // A run must not pass without a known call. With several Services, it is unknown which one carries that.
        let resets =
            list.items.iter().filter(|one| one.workload == item.workload && one.strategy == Strategy::ResetCalls);
        if item.strategy == Strategy::ResetCalls && resets.count() == 1 && list.calls.has_callers(&item.workload) {
            faults.iter_mut().for_each(|fault| drop(fault.remove("required")));
        }

        // A timed fault would run before all others.
        faults.iter_mut().for_each(|fault| drop(fault.remove("at")));
        text += &format!("\n{}{}", comment(&item.name), tables("fault", faults));
    }
    text
}
