//! Stops the clients and runs every check on what was recorded.

use std::{collections::BTreeSet, ops::RangeInclusive};

use trellis_chaos_verdict::run::{CheckRecord, Run, Unready};

use super::Runner;
use crate::{
    Error, Result, addresses,
    causes::{self, Symptom},
    checks::{
        Outcome, Violation, acknowledged_writes, activity, convergence, identity, linearizability, member_state,
        policy, watches,
    },
    clock::Seconds,
    diagnostics::{Origin, events, unready},
    environment::{
        mesh,
        redaction::{self, Shareable},
    },
    history::History,
    impact::Impact,
    objects::PodState,
    outages::recovery::Unrecovered,
    output::recording::{self, Recording},
    record::{FaultKind, FaultRecord},
    report::{
        Diagnosis, Figures, Report,
        data::{DataRead, DataResult, DataWrite, Fate, ReadResult},
    },
    resilience::Profile,
    scenario::When,
    survival,
};

impl Runner<'_> {
    /// `error` is why the test ended early.
    pub(super) fn judge(&mut self, error: Option<Error>) -> Report {
        self.progress.now("checking");
        let sources = self.cluster_activity();
        let (scenario, topology, duration) = (self.scenario, self.lab.topology(), self.clock.now());
        self.traffic.stop();
        self.data.stop();
        let data_requests = self.data_requests(0.0);
        let mut data = self.data.finish(&self.faults);
        let recorded = std::mem::take(&mut *self.traffic.recorded.lock());
        let history = self.observed.lock().history.clone();
        let mut faults = self.faults.clone();
        for fault in &mut faults {
            let until = fault.converged.unwrap_or(duration);
            fault.impacts.iter_mut().for_each(|impact| impact.follow_up(&history, &fault.impaired, fault.start, until));
            fault.application_pods = self.touched_by(fault, &history);
        }
        self.faults.clone_from(&faults);

        let cut_short = (error.is_some() || !self.unconverged.is_empty()).then_some(Unrecovered::NotAwaited);
        let mut checks = Vec::new();
        for (index, (check, dependencies)) in scenario.checks.iter().zip(&self.scope.checks).enumerate() {
            checks.push(CheckRecord {
                spec: check.spec(),
                dependencies: dependencies.clone(),
                samples: recorded.samples.iter().filter(|sample| sample.check == index).cloned().collect(),
                unrecovered: self.unrecovered.get(&index).or(cut_short.as_ref()).cloned(),
                one_time: (check.when != When::During).then(|| self.judge_attempts(index, check)),
                notes: Vec::from_iter(mesh::note(&check.probe, dependencies, &self.scope.graph.0)),
            });
        }
        for (check, count) in recorded.reconnections.iter().filter(|(_, count)| **count > 0) {
            checks[*check].notes.push(format!("Reconnections after a kept-alive connection was closed: {count}."));
        }

        let skipped = |name| Outcome::not_run(name, "the test ended early");
        let (mut cluster, mut operations) = (Vec::new(), Vec::new());
        if let Some(clients) = &mut self.api_clients {
            clients.stop_writing();
            cluster.extend(match error {
                None => clients.check_healed(scenario.converge_within),
                Some(_) => [acknowledged_writes::NAME, watches::NAME, member_state::NAME].map(skipped),
            });
            let log = clients.operations.lock().clone();
            cluster.insert(1, linearizability::check(&log));
            cluster.push(addresses::check(&history.addresses));
            cluster.push(identity::check(&recorded.canaries.heartbeats, &faults));
            cluster.push(policy::check(&recorded.canaries));
            operations = log.entries;
        }
        let first_fault = faults.first().map_or(0.0, |fault| fault.start);
        for outcome in &mut cluster {
            activity::require(outcome, &sources, first_fault, self.healed().max(first_fault));
        }
        let figures = Figures::of(&faults, &[], duration);
        let (unready, unconverged) = self.split_unconverged(duration);
        cluster.push(match (&error, &self.leaks_unchecked) {
            (Some(_), _) => skipped(convergence::NAME),
            (None, Some(why)) if self.unconverged.is_empty() => Outcome::not_run(convergence::NAME, why),
            (None, _) if unconverged.is_empty() && !unready.is_empty() => {
                Outcome::not_run(convergence::NAME, "the test ended at the application's failure")
            }
            (None, _) => convergence::check(unconverged, figures.convergence.map(|s| s.max)),
        });

        self.add_causes(&mut data);
        let targets = self.faults.iter().flat_map(|fault| &fault.impacts).map(|impact| &impact.workload);
        let profiled = BTreeSet::from_iter(targets.chain(&self.scope.application).filter(|_| scenario.resilience));
        let mut run = Run {
            duration,
            error: error.map(|error| error.to_string()),
            checks,
            faults,
            nodes: self.node_names(),
            node_readiness: history.nodes,
            workloads: self.scope.application.clone(),
            profiles: profiled.into_iter().map(|workload| Profile::of(&self.scope.graph, workload)).collect(),
            pods: history.pods.into_values().collect(),
            cluster,
            replacement_p99: scenario.replacement_p99,
            resilience: scenario.resilience.then(|| scenario.accepted.clone()),
            survival: self.scope.survival.clone(),
            data_requests,
            stores: self.stores(),
            unready,
            pages: self.pages.record.clone(),
            ..Run::default()
        };
        let events = self.add_logs_and_events(&mut run);
        let mut report = Report {
            scenario: scenario.name.clone(),
            description: scenario.description.clone(),
            lab: topology.name.clone(),
            context: self.lab.remote().map(|_| topology.name.clone()),
            seed: self.seed,
            timing: self.timing,
            unsynced_writes_survived: self.unsynced_writes_survived(),
            off_disk_paths: self.scope.off_disk_paths.clone(),
            outputs: recorded.outputs.into_runs(),
            leaders: history.leaders,
            diagnoses: self.diagnose(),
            operations,
            ..run.judge(data)
        };
        report.run.extend(report.judge_power_cuts());
        match events {
            Err(error) if scenario.resilience => report.run.push(Outcome::not_run("Events", error.to_string())),
            Err(error) => self.progress.done(&format!("the report has no Events: {error}")),
            Ok(()) => {}
        }
        if report.context.is_some() {
            let converged = report.cluster.iter_mut().filter(|outcome| outcome.name == convergence::NAME);
            converged.for_each(|outcome| convergence::NAME_WITHOUT_LEAK_CHECK.clone_into(&mut outcome.name));
        }
        report.recording = self.record(&report);
        report
    }

    /// The application's Pods that the fault acted on, or that were on its nodes. `None` if it names neither.
    fn touched_by(&self, fault: &FaultRecord, history: &History) -> Option<Vec<String>> {
        // The side of a partition that keeps the cluster is not touched, whichever side the scenario names.
        let nodes = if fault.impaired.is_empty() { &fault.nodes } else { &fault.impaired };
        if nodes.is_empty() && fault.pods.is_empty() {
            return None;
        }
        let during = fault.start..fault.end.unwrap_or(f64::INFINITY);
        let mut touched = BTreeSet::new();
        for pod in history.pods.values().filter(|pod| self.scope.application.contains(&pod.workload)) {
            let existed = pod.state_at(fault.start) != PodState::Gone
                || pod.states.iter().any(|(at, state)| during.contains(at) && *state == PodState::Ready);
            let name = format!("{}/{}", pod.workload.namespace, pod.name);
            if fault.pods.contains(&name) || (existed && nodes.contains(&pod.node)) {
                touched.insert(name);
            }
        }
        Some(touched.into_iter().collect())
    }

    fn unsynced_writes_survived(&self) -> Vec<String> {
        let killed = self.faults.iter().filter(|fault| fault.kind == FaultKind::Kill).flat_map(|fault| &fault.nodes);
        let killed: BTreeSet<&String> = killed.collect();
        killed
            .into_iter()
            .filter(|node| self.lab.as_lab().is_some_and(|lab| !lab.loses_unsynced_writes(node)))
            .cloned()
            .collect()
    }

    /// What had not converged `at` the deadline: with `[survival]` the application's workloads, and then all the rest.
    fn split_unconverged(&self, at: Seconds) -> (Vec<Unready>, Vec<Violation>) {
        let mut unready = Vec::new();
        let mut others = Vec::new();
        for problem in &self.unconverged {
            let violation = problem.violation(at, &self.scope.application);
            match problem.workload_of(&self.scope.application) {
                Some(workload) if self.scenario.survival.is_some() => {
                    unready.push(Unready { workload: workload.clone(), violation });
                }
                _ => others.push(violation),
            }
        }
        (unready, others)
    }

    fn add_causes(&self, data: &mut [DataResult]) {
        for data in data {
            let dependencies = self.scope.graph.of_texts(data.mentions.iter().map(String::as_str));
            let faults = self.suspects_of(&data.losses);
            for violation in &mut data.outcome.violations {
                let (Some(from), Some(until)) = (violation.at, violation.until) else { continue };
                let lost = lost_writes(&data.writes, from..=until);
                let blamed = causes::blame_losses(&lost, &faults, &dependencies);
                violation.fault = blamed.first().map(|(index, _)| *index);
                let mut found = causes::explain_losses(&lost, &faults, &dependencies);
                let reads = if lost.is_empty() { anomalous_reads(&data.reads, from..=until) } else { Vec::new() };
                if let Some((index, cause)) = causes::explain_reads(&reads, &self.faults, &dependencies) {
                    violation.fault = Some(index);
                    found.push(cause);
                }
                // What the faults explain is more likely than the checker's hints about the commands.
                violation.causes.splice(..0, found);
            }
        }
    }

    /// The faults. A kill after which the reads showed no new loss is not blamed, so it is listed without its impacts.
    fn suspects_of(&self, losses: &[Seconds]) -> Vec<FaultRecord> {
        let mut faults = self.faults.clone();
        if self.scenario.survival.is_some() && !losses.is_empty() {
            let guilty = BTreeSet::from_iter(losses.iter().map(|at| survival::kill_at(&self.faults, *at)));
            let innocent = faults.iter_mut().enumerate().filter(|(index, _)| !guilty.contains(index));
            innocent.for_each(|(_, fault)| fault.impacts.clear());
        }
        faults
    }

    fn record(&self, report: &Report) -> Recording {
        let failed_data = report.data.iter().filter(|data| !data.outcome.violations.is_empty());
        let mut failed: Vec<_> =
            failed_data.map(|data| self.scope.graph.of_texts(data.mentions.iter().map(String::as_str))).collect();
        let checks = report.application.iter().zip(&self.scope.checks);
        failed.extend(checks.filter(|(outcome, _)| !outcome.violations.is_empty()).map(|(_, found)| found.clone()));
        // A repeated fault follows a Pod that a failed check depends on, or else any of the application's.
        let rank = |impact: &Impact| {
            let is_suspect = failed.iter().any(|dependencies| dependencies.contains(&impact.workload));
            self.scope.application.contains(&impact.workload).then_some(u8::from(!is_suspect))
        };
        let recording = recording::of_run(
            &Shareable::of(&self.scenario.document).document,
            &report.faults,
            self.lab.topology(),
            rank,
        );
        Recording { failures: report.failures(), ..recording }
    }

    fn add_logs_and_events(&mut self, run: &mut Run) -> Result<()> {
        self.progress.now("collecting Events and logs");
        self.learn_secrets();
        let origin = Origin::of(&self.clock);
        let redactor = redaction::redactor();
        for mut log in self.pod_logs.take().into_iter().flat_map(|logs| logs.finish(self.runtime.handle(), origin)) {
            // A line may have been cut short within a value, which the writer of the files could not tell.
            let mut lines = Vec::from_iter(log.lines.drain(..).map(|(at, line)| (at, redactor.redact(&line).into())));
            if let Some(name) = redaction::unread_secret(&log.namespace) {
                lines =
                    vec![(0.0, format!("The log is left out, because Secret {name} could not be read to mask it."))];
            }
            run.pod_logs.push((log, lines));
        }
        let all = self.api.list("", "")?;
        run.events = events::select(&all, &run.workloads, &self.observed.lock().history, origin);
        Ok(())
    }

    pub(super) fn diagnose(&self) -> Vec<Diagnosis> {
        let problems = convergence::workload_problems(&self.watched(&self.observed.lock().history.objects));
        let workloads: Vec<_> = problems.into_iter().map(|(workload, _)| workload).collect();
        let Ok(api) = self.api.lab_api() else { return Vec::new() };
        let found = api.runtime().block_on(unready::diagnose(api.connection(), &workloads));
        self.learn_secrets();
        let findings = found.iter().flat_map(|one| &one.findings);
        redaction::learn_cut(findings.flat_map(|finding| &finding.details).map(String::as_str));
        found.iter().map(|one| Diagnosis { json: serde_json::json!(one), text: one.to_string() }).collect()
    }

    pub(super) fn node_names(&self) -> Vec<String> {
        self.lab.topology().nodes.iter().map(|node| node.name.clone()).collect()
    }
}

fn lost_writes(writes: &[DataWrite], during: RangeInclusive<Seconds>) -> Vec<Symptom<'_>> {
    let lost = writes.iter().filter(|write| write.fate == Fate::Lost && during.contains(&write.at));
    lost.map(|write| Symptom { at: write.at, node: &write.node }).collect()
}

fn anomalous_reads(reads: &[DataRead], during: RangeInclusive<Seconds>) -> Vec<Symptom<'_>> {
    let anomalous = reads.iter().filter(|read| read.result == ReadResult::Anomalous && during.contains(&read.at));
    anomalous.map(|read| Symptom { at: read.at, node: &read.node }).collect()
}
